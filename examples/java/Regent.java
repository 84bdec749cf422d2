import com.google.gson.Gson;
import com.google.gson.JsonElement;
import java.io.IOException;
import java.net.URI;
import java.net.URLEncoder;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * A small client for the Regent message broker. Each call retries temporary failures until its {@code giveUp} future completes.
 * That future never interrupts a request in flight, because the response may carry a lease.
 */
final class Regent {
    /** A message to push. The transaction id is its deduplication key, which makes retries safe. */
    record Item(String queue, String partition, String transactionId, Object payload) {}

    record PushResult(String status, String error) {}

    record Message(String transactionId, String partitionId, String leaseId, String consumerGroup, JsonElement data) {}

    private record Batch(List<Message> messages) {}

    private record Result(boolean success, String error) {}

    static final Gson GSON = new Gson();

    private final HttpClient http = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    private final String url = System.getenv().getOrDefault("REGENT_URL", "http://127.0.0.1:6632").replaceAll("/+$", "");
    private final String token = System.getenv().getOrDefault("REGENT_TOKEN", "");

    /** Returns a future that completes after this time. */
    static CompletableFuture<Void> after(Duration time) {
        return new CompletableFuture<Void>().completeOnTimeout(null, time.toMillis(), TimeUnit.MILLISECONDS);
    }

    /** Waits for this time or until the event has happened, and returns whether it has. */
    static boolean await(CompletableFuture<?> event, Duration time) throws InterruptedException {
        try {
            event.get(time.toMillis(), TimeUnit.MILLISECONDS);
        } catch (TimeoutException | ExecutionException e) {
            return event.isDone();
        }
        return true;
    }

    /** Stores the items and returns the status of each: queued, duplicate or buffered. */
    List<PushResult> push(List<Item> items, CompletableFuture<?> giveUp) throws IOException, InterruptedException {
        return retry(giveUp, () -> {
            var results = List.of(send("POST", "/push", Map.of("items", items), PushResult[].class));
            for (var result : results) {
                // HTTP 201 does not mean stored. When the request is repeated, the stored items are duplicates.
                if (result.status().equals("failed")) {
                    throw new TemporaryException("push failed: " + result.error(), 0);
                }
            }
            return results;
        });
    }

    /** Waits up to five seconds for messages. All of them come from one partition and share one lease. */
    List<Message> pop(String queue, String group, Duration lease, CompletableFuture<?> giveUp) throws IOException, InterruptedException {
        var path = "/pop/queue/" + encode(queue) + "?consumerGroup=" + encode(group) + "&subscriptionMode=all&batch=10"
                + "&leaseSeconds=" + lease.toSeconds() + "&wait=true&timeout=5000";
        var batch = retry(giveUp, () -> send("GET", path, null, Batch.class));
        return batch == null ? List.of() : batch.messages();
    }

    /** Reports a message as completed, failed or retry. Throws if the broker rejects the ack. */
    void ack(Message message, String status, String reason, CompletableFuture<?> giveUp) throws IOException, InterruptedException {
        var body = Map.of("consumerGroup", message.consumerGroup(), "transactionId", message.transactionId(),
                "partitionId", message.partitionId(), "leaseId", message.leaseId(), "status", status, "error", reason);
        retry(giveUp, () -> {
            var result = send("POST", "/ack", body, Result[].class)[0];
            if (result.success()) {
                return result;
            }
            var text = "ack rejected: " + result.error();
            var isTemporary = result.error().equals("pool") || result.error().startsWith("ack flush failed");
            throw isTemporary ? new TemporaryException(text, 0) : new IOException(text);
        });
    }

    /** Renews a lease. Throws if the lease has already ended. */
    void extend(String leaseId, Duration lease, CompletableFuture<?> giveUp) throws IOException, InterruptedException {
        var path = "/lease/" + encode(leaseId) + "/extend";
        if (!retry(giveUp, () -> send("POST", path, Map.of("seconds", lease.toSeconds()), Result.class)).success()) {
            throw new IOException("the lease has ended");
        }
    }

    /** A failure after which the request can be sent again. */
    private static final class TemporaryException extends IOException {
        private static final long serialVersionUID = 1;
        final long retryAfterSeconds;

        TemporaryException(String message, long retryAfterSeconds) {
            super(message);
            this.retryAfterSeconds = retryAfterSeconds;
        }
    }

    private interface Attempt<T> {
        T run() throws IOException, InterruptedException;
    }

    private static <T> T retry(CompletableFuture<?> giveUp, Attempt<T> attempt) throws IOException, InterruptedException {
        for (long backoffMs = 200; ; backoffMs = Math.min(backoffMs * 2, 5000)) {
            try {
                return attempt.run();
            } catch (TemporaryException e) {
                System.err.println("retrying: " + e.getMessage());
                if (await(giveUp, Duration.ofSeconds(e.retryAfterSeconds).plusMillis(ThreadLocalRandom.current().nextLong(backoffMs)))) {
                    throw e;
                }
            }
        }
    }

    private <T> T send(String method, String path, Object body, Class<T> type) throws IOException, InterruptedException {
        var request = HttpRequest.newBuilder(URI.create(url + "/api/v1" + path))
                .method(method, body == null ? BodyPublishers.noBody() : BodyPublishers.ofString(GSON.toJson(body)))
                .header("Content-Type", "application/json");
        if (!token.isEmpty()) {
            request.header("Authorization", "Bearer " + token);
        }
        // The timeout of HttpRequest would not cover the response body.
        var pending = http.sendAsync(request.build(), BodyHandlers.ofString());
        HttpResponse<String> response;
        try {
            response = pending.get(20, TimeUnit.SECONDS);
        } catch (ExecutionException | TimeoutException e) {
            throw new TemporaryException(e.toString(), 0);
        } finally {
            pending.cancel(true);
        }
        var status = response.statusCode();
        if (status == 429 || status >= 500) {
            var seconds = response.headers().firstValue("Retry-After").filter(value -> value.matches("\\d{1,9}")).orElse("0");
            throw new TemporaryException("HTTP " + status + ": " + response.body(), Long.parseLong(seconds));
        }
        if (status >= 300) {
            throw new IOException("HTTP " + status + ": " + response.body());
        }
        return status == 204 ? null : GSON.fromJson(response.body(), type);
    }

    private static String encode(String name) {
        return URLEncoder.encode(name, StandardCharsets.UTF_8).replace("+", "%20");
    }
}
