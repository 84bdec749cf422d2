//! `regent push` after SIGINT or SIGTERM.

use std::io::{Read, Write, pipe};
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sqlx::{Postgres, Transaction};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Child;

use super::{command, printed};
use crate::harness::{Client, PATIENCE, Pop, TestBroker, eventually};

fn lines(numbers: std::ops::Range<u32>) -> String {
    numbers.map(|number| format!("{number}\n")).collect::<Vec<_>>().concat()
}

/// Sends a signal, and waits until the command has said that it is stopping.
async fn interrupt(push: &mut Child, signal: Signal) {
    kill(Pid::from_raw(push.id().unwrap() as i32), signal).unwrap();
    // A larger buffer could swallow the next message.
    let mut errors = BufReader::with_capacity(1, push.stderr.as_mut().unwrap()).lines();
    while !errors.next_line().await.unwrap().unwrap().contains("Stopping") {}
}

/// Creates the queue with the payload 0, and blocks further pushes until the transaction ends.
async fn block_pushes(broker: &TestBroker, queue: &str) -> Transaction<'static, Postgres> {
    super::says(broker, 0, &["push", queue, "0"]).await;
    let mut holder = broker.db.pool.begin().await.unwrap();
    sqlx::query("LOCK queen.log_segments IN EXCLUSIVE MODE").execute(&mut *holder).await.unwrap();
    holder
}

async fn wait_until_blocked(broker: &TestBroker) {
    let sql = "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND relation = 'queen.log_segments'::regclass \
               AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))";
    eventually(3 * PATIENCE, async || sqlx::query_scalar(sql).fetch_one(&broker.db.pool).await.unwrap()).await;
}

/// The payloads of a queue, one per line.
async fn stored(broker: &Client, queue: &str) -> String {
    let popped = broker.pop(&Pop::partition(queue, "Default").batch(10_000)).await;
    popped.messages.iter().map(|message| format!("{}\n", message.data)).collect::<Vec<_>>().concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whole_lines_are_stored_and_a_partial_one_is_not() {
    let broker = TestBroker::start().await;
    // Ctrl-C also ends the writer.
    for (signal, does_writer_end) in [(Signal::SIGTERM, false), (Signal::SIGINT, true)] {
        let queue = signal.as_str();
        let holder = block_pushes(&broker, queue).await;
        let mut push = command(&broker, &["push", queue]).stdin(Stdio::piped()).spawn().unwrap();
        let mut writer = push.stdin.take().unwrap();
        writer.write_all((lines(1..5_000) + "50").as_bytes()).await.unwrap();
        wait_until_blocked(&broker).await;
        interrupt(&mut push, signal).await;
        let _writer = (!does_writer_end).then_some(writer);
        holder.rollback().await.unwrap();
        let said = printed(&push.wait_with_output().await.unwrap(), 1, &[]);
        assert!(said.starts_with("4,999 stored") && said.contains("after the record on line 4999."), "{said}");
        assert_eq!(stored(&broker, queue).await, lines(0..5_000));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_not_stored_stays_in_the_pipe_or_file() {
    let (broker, file) = (TestBroker::start().await, tempfile::NamedTempFile::new().unwrap());
    let holder = block_pushes(&broker, "piped").await;
    let (mut reader, mut writer) = pipe().unwrap();
    let mut push = command(&broker, &["push", "piped"]).stdin(reader.try_clone().unwrap()).spawn().unwrap();
    // Long lines make the input much larger than what the command and the pipe can hold.
    let input = lines(1..9_000).replace('\n', &format!("{}\n", " ".repeat(100)));
    std::fs::write(&file, &input).unwrap();
    let writing = std::thread::spawn(move || writer.write_all(input.as_bytes()).unwrap());
    wait_until_blocked(&broker).await;
    interrupt(&mut push, Signal::SIGTERM).await;
    holder.rollback().await.unwrap();
    let said = printed(&push.wait_with_output().await.unwrap(), 1, &[]);
    let mut rest = String::new();
    reader.read_to_string(&mut rest).unwrap();
    writing.join().unwrap();
    let payloads = stored(&broker, "piped").await;
    assert!(said.contains(&format!("after the record on line {}.", payloads.lines().count() - 1)), "{said}");
    assert!(payloads + &rest.replace(' ', "") == lines(0..9_000), "{said}");

    let holder = block_pushes(&broker, "file").await;
    let mut push = command(&broker, &["push", "file", "--file", file.path().to_str().unwrap()]).spawn().unwrap();
    wait_until_blocked(&broker).await;
    interrupt(&mut push, Signal::SIGTERM).await;
    holder.rollback().await.unwrap();
    let said = printed(&push.wait_with_output().await.unwrap(), 1, &[]);
    let last_line = stored(&broker, "file").await.lines().count() - 1;
    assert!(said.contains(&format!("after the record on line {last_line}.")), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_does_not_respond_cannot_hold_the_command() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let broker = Client::new(listener.local_addr().unwrap());
    let mut push = command(&broker, &["push", "q"]).stdin(Stdio::piped()).spawn().unwrap();
    push.stdin.take().unwrap().write_all(b"\n1\n").await.unwrap();
    let _connection = listener.accept().await.unwrap();
    interrupt(&mut push, Signal::SIGTERM).await;
    let said = printed(&push.wait_with_output().await.unwrap(), 1, &[]);
    assert!(said.contains("with 1 record, may have been stored") && said.contains("the record on line 2."), "{said}");
}
