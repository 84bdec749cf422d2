import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;

/** Bills orders until it receives SIGINT or SIGTERM. */
public final class Consumer {
    private static final Duration LEASE_TIME = Duration.ofSeconds(30);

    private final Regent client = new Regent();
    private final CompletableFuture<Void> stopping = new CompletableFuture<>();

    /** The application's work. It must be idempotent, because a message can be delivered more than once. */
    private static void bill(Regent.Message message, CompletableFuture<Void> leaseEnded) throws InterruptedException {
        var order = Regent.GSON.fromJson(message.data(), Order.class);
        if (order == null || order.total() <= 0) {
            throw new IllegalArgumentException("the total must be positive");
        }
        if (Regent.await(leaseEnded, Duration.ofSeconds(order.workSeconds()))) {
            throw new CancellationException("the lease has ended");
        }
        System.out.println("billed " + message.transactionId());
    }

    public static void main(String[] args) throws IOException, InterruptedException {
        var consumer = new Consumer();
        var stopped = new CompletableFuture<Void>();
        // After a signal, the JVM exits as soon as its shutdown hooks have returned.
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            consumer.stopping.complete(null);
            stopped.join();
        }));
        try {
            consumer.run();
        } finally {
            stopped.complete(null);
        }
    }

    private void run() throws IOException, InterruptedException {
        try {
            while (!stopping.isDone()) {
                var batch = client.pop("orders", "billing", LEASE_TIME, stopping);
                if (!batch.isEmpty()) {
                    process(batch);
                }
            }
        } catch (IOException e) {
            if (!stopping.isDone()) {
                throw e;
            }
        }
    }

    /** Handles a batch in order. The broker redelivers every message that is not completed here. */
    private void process(List<Regent.Message> batch) throws InterruptedException {
        var leaseEnded = new CompletableFuture<Void>();
        new Thread(() -> keepLease(batch.get(0).leaseId(), leaseEnded)).start();
        try {
            for (var message : batch) {
                if (stopping.isDone()) {
                    // This releases the rest of the batch immediately, and does not count as a failure.
                    client.ack(message, "retry", "", Regent.after(LEASE_TIME));
                    return;
                }
                try {
                    bill(message, leaseEnded);
                } catch (RuntimeException e) {
                    if (!leaseEnded.isDone()) {
                        // A failure ends the lease. The broker redelivers this message and those after it.
                        client.ack(message, "failed", e.toString(), Regent.after(LEASE_TIME));
                    }
                    return;
                }
                client.ack(message, "completed", "", Regent.after(LEASE_TIME));
            }
        } catch (IOException e) {
            System.err.println("batch abandoned: " + e.getMessage());
        } finally {
            leaseEnded.complete(null);
        }
    }

    /** Extends the lease until the batch is finished or an extension fails. */
    private void keepLease(String leaseId, CompletableFuture<Void> leaseEnded) {
        var interval = LEASE_TIME.dividedBy(3);
        try {
            while (!Regent.await(leaseEnded, interval)) {
                // Retrying is pointless once the rest of the lease has run out.
                client.extend(leaseId, LEASE_TIME, Regent.after(LEASE_TIME.minus(interval)));
            }
        } catch (IOException | InterruptedException e) {
            if (!leaseEnded.isDone()) {
                System.err.println("lease lost: " + e.getMessage());
            }
        } finally {
            leaseEnded.complete(null);
        }
    }
}
