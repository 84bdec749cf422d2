import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;

/** Pushes a JSON array of orders from standard input. It is safe to run it again with the same orders. */
public final class Producer {
    public static void main(String[] args) throws IOException, InterruptedException {
        var orders = Regent.GSON.fromJson(new InputStreamReader(System.in, StandardCharsets.UTF_8), Order[].class);
        var items = new ArrayList<Regent.Item>();
        for (var order : orders) {
            if (order.id() == null || order.id().isEmpty() || order.customer() == null || order.customer().isEmpty()) {
                throw new IllegalArgumentException("every order needs an id and a customer");
            }
            // One partition per customer keeps each customer's orders in sequence.
            items.add(new Regent.Item("orders", order.customer(), order.id(), order));
        }

        var results = new Regent().push(items, Regent.after(Duration.ofMinutes(2)));
        for (int i = 0; i < orders.length; i++) {
            System.out.println(orders[i].id() + " " + results.get(i).status());
        }
    }
}
