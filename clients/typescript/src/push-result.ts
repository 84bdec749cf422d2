export interface PushResult {
  id: string;
  /** A `buffered` message is on the broker's disk until the database returns. A `staged` one commits with your transaction. */
  status: "queued" | "duplicate" | "buffered" | "staged";
}

export interface PushFailure {
  id: string;
  status: "failed";
  error: string;
}
