//! `regent push` from files and pipes. The unit tests of `cli::records` cover the forms of each format.

use std::fs::{self, File};

use serde_json::{Value, json};

use super::{answers, command, piped, printed, says, script};
use crate::harness::{Client, Pop, Road, TestBroker};

/// Text as Windows PowerShell saves it.
fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{}", text.replace('\n', "\r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// The payloads of a queue's default partition.
async fn payloads(broker: &Client, queue: &str) -> Vec<Value> {
    let popped = broker.pop(&Pop::partition(queue, "Default").batch(10_000)).await;
    popped.messages.into_iter().map(|message| message.data).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_are_pushed_with_partition_and_id_from_their_fields() {
    let (broker, folder) = (TestBroker::start().await, tempfile::tempdir().unwrap());
    let write = |name: &str, text: &str| {
        fs::write(folder.path().join(name), utf16(text)).unwrap();
        folder.path().join(name).display().to_string()
    };
    let json = write(
        "orders.json",
        "[\n  {\n    \"id\": 100000000000000000001,\n    \"to\": {\"city\": \"Köln\"},\n    \"sum\": 1.10\n  }\n]\n",
    );
    let csv = write("orders.csv", "sep=;\nid;city;sum\n007;Bern;\"1;5\"\n");
    let each = format!("push a --file {json} --each --id-field id --partition-field to.city");
    script(
        &broker,
        &[
            (0, &format!("{each} --dry-run"), "Would push 1 message to queue a"),
            (0, &each, "1 stored"),
            (0, &each, "0 stored, 1 skipped as duplicates"),
            (
                0,
                "tail a",
                r#"Köln  100000000000000000001  {"id":100000000000000000001,"to":{"city":"Köln"},"sum":1.10}"#,
            ),
            (0, &format!("push b -f {csv} --csv --id-field id --partition-field city"), "1 stored"),
            (0, "tail b", r#"Bern  007  {"id":"007","city":"Bern","sum":"1;5"}"#),
            (
                2,
                &format!("push c -f {csv} --csv --id-field ID"),
                r#"line 3: there is no field "ID" (found: city, id, sum). Did you mean id?"#,
            ),
            (2, &format!("push c -f {csv}"), "--csv"),
            (1, &format!("push c -f {csv}.missing"), "orders.csv.missing: No such file"),
            (0, "push d [1,2] [3] --each", "3 stored"),
        ],
    )
    .await;
    assert_eq!(broker.db.queue_names().await, ["a", "b", "d"]);

    let home = folder.path().join("regent");
    fs::create_dir(&home).unwrap();
    let contexts = json!({"current": "here", "contexts": {"here": {"url": broker.address.to_string()}}});
    fs::write(home.join("contexts.json"), utf16(&format!("{contexts:#}"))).unwrap();
    for (line, piece) in [(&["context", "delete", "here", "--dry-run"][..], "Would delete"), (&["queues"], "PENDING")] {
        let mut command = command(&broker, line);
        let output = command.env_remove("REGENT_URL").env("XDG_CONFIG_HOME", folder.path()).output().await.unwrap();
        assert!(printed(&output, 0, line).contains(piece), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_is_checked_first_and_a_pipe_reports_how_far_it_came() {
    // Requests of 1,000 messages exceed this limit, so the command has to split them.
    let broker = TestBroker::tuned(Road::Fused, |config| config.http.body_bytes_max = 16 << 10).await;
    let folder = tempfile::tempdir().unwrap();
    let (path, numbers) = (folder.path().join("numbers"), (0..1_500).collect::<Vec<u32>>());
    let good = numbers.iter().map(|number| format!("{number}\n")).collect::<Vec<_>>().concat();
    for (queue, code, last, cause) in
        [("a", 2, &b"{oops}\n1\n"[..], "not valid JSON"), ("b", 1, b"\"\xe9\"\n", "UTF-8")]
    {
        let input = [good.as_bytes(), last].concat();
        fs::write(&path, &input).unwrap();
        let redirected = command(&broker, &["push", queue]).stdin(File::open(&path).unwrap()).output().await.unwrap();
        let named = says(&broker, code, &["push", queue, "--file", path.to_str().unwrap()]).await;
        for said in [printed(&redirected, code, &[]), named] {
            assert!(["line 1501", cause, "Nothing was stored."].iter().all(|piece| said.contains(piece)), "{said}");
        }
        let said = piped(&broker, code, &["push", queue], &input).await;
        assert!(
            ["line 1501", cause, "1,500 records were stored before it"].iter().all(|piece| said.contains(piece)),
            "{said}"
        );
        assert_eq!(payloads(&broker, queue).await, numbers);
    }
    fs::write(&path, &good).unwrap();
    assert_eq!(answers(&broker, &["push", "c", "--file", path.to_str().unwrap()]).await["queued"], 1_500);
    assert_eq!(payloads(&broker, "c").await, numbers);
    let said =
        piped(&broker, 1, &["push", "d", "--text"], format!("a\n\n{}\nc\n", "b".repeat(20_000)).as_bytes()).await;
    assert!(said.contains("the record on line 3. 1 record was stored before it."), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delay_applies_to_every_record() {
    let broker = TestBroker::start().await;
    piped(&broker, 0, &["push", "q", "--delay", "1h"], "1\n2\n".as_bytes()).await;
    let delayed = "SELECT count(*) FROM queen.timers WHERE deliver_at - created_at BETWEEN '60 min' AND '61 min'";
    assert_eq!(sqlx::query_scalar::<_, i64>(delayed).fetch_one(&broker.db.pool).await.unwrap(), 2);
}
