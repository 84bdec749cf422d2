/** The payload of a message. {@code workSeconds} simulates slow work. */
record Order(String id, String customer, double total, int workSeconds) {}
