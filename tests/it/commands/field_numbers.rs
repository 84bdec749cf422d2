//! Numbers in the fields from which `regent push` takes partitions and ids.

use super::{piped, says};
use crate::harness::TestBroker;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_number_has_one_accepted_spelling_and_text_stays_as_written() {
    let broker = TestBroker::start().await;
    for number in ["7.0", "7e0", "70E-1", "7.50", "-0", "1e+21"] {
        for flag in ["--id-field", "--partition-field"] {
            let said = says(&broker, 2, &["push", "q", &format!(r#"{{"n": {number}}}"#), flag, "n"]).await;
            assert!(said.contains(&format!("is the number {number},")), "{said}");
        }
    }
    assert!(broker.db.queue_names().await.is_empty());

    let names = ["70", "0", "-7", "7.5", "1180591620717411303425", r#""7.0""#];
    let lines = names.map(|name| format!("{{\"n\": {name}, \"price\": 1.0}}\n")).concat();
    piped(&broker, 0, &["push", "q", "--id-field", "n"], lines.as_bytes()).await;
    piped(&broker, 0, &["push", "q", "--csv", "--id-field", "n"], b"n,price\n7e0,1\n").await;
    let stored = says(&broker, 0, &["tail", "q"]).await;
    for name in names.into_iter().chain(["7e0"]) {
        assert!(stored.contains(&format!("Default  {}  {{", name.trim_matches('"'))), "{name}: {stored}");
    }
}
