//! Consumers whose network, process or program fails.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use futures_util::{StreamExt, stream};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Child;

use super::{command, printed, says};
use crate::harness::{BrokerProcess, Client, Database, PATIENCE, TestBroker, eventually, numbered};

/// Starts a child, and an orphan in a session of its own. All three ignore SIGTERM and append their ids to `pids`. The
/// program exits when the file `done` exists, and its children run until the folder is removed.
const FAMILY: &str = r#"trap '' TERM; echo $$ >> pids
    child='echo $$ >> pids; while [ -e pids ]; do sleep 0.2; done'
    sh -c "$child" & (setsid sh -c "$child" &)
    while [ -e pids ] && [ ! -e done ]; do sleep 0.2; done"#;

struct Worker {
    command: Child,
    folder: TempDir,
}

impl Worker {
    async fn start(broker: &Client, group: &str, lease: &str) -> Worker {
        let (folder, line) =
            (tempfile::tempdir().unwrap(), ["consume", "q", "-g", group, "--lease", lease, "--exec", FAMILY]);
        let worker = Worker { command: command(broker, &line).current_dir(folder.path()).spawn().unwrap(), folder };
        eventually(3 * PATIENCE, async || worker.running() == 3).await;
        worker
    }

    fn running(&self) -> usize {
        let pids = fs::read_to_string(self.folder.path().join("pids")).unwrap_or_default();
        pids.lines().filter(|pid| Path::new("/proc").join(pid).exists()).count()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_and_its_children_end_when_the_broker_stops_responding() {
    let db = Database::migrated().await;
    let broker = BrokerProcess::on(&db.url).await;
    broker.client().push_ids("q", "p", ["m"]).await;
    let worker = Worker::start(&broker.client(), "g", "3s").await;
    broker.signal(Signal::SIGSTOP);
    eventually(PATIENCE, async || worker.running() == 0).await;
    broker.signal(Signal::SIGCONT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_and_its_children_end_when_the_command_is_killed_or_suspended() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    for (signal, lease) in [(Signal::SIGKILL, "1h"), (Signal::SIGSTOP, "3s")] {
        let worker = Worker::start(&broker, signal.as_str(), lease).await;
        kill(Pid::from_raw(worker.command.id().unwrap() as i32), signal).unwrap();
        eventually(PATIENCE, async || worker.running() == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn children_that_a_program_leaves_behind_end_before_its_ack() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    let worker = Worker::start(&broker, "g", "1h").await;
    fs::write(worker.folder.path().join("done"), "").unwrap();
    eventually(3 * PATIENCE, async || broker.db.cursor("q", "p", "g").await.committed == 0).await;
    assert_eq!(worker.running(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_that_cannot_run_stops_the_command_and_fails_no_message() {
    let (broker, folder) = (TestBroker::start().await, tempfile::tempdir().unwrap());
    broker.configure("q", json!({"retryLimit": 0})).await;
    broker.push_ids("q", "p", numbered("m", 0..3)).await;
    let file = folder.path().join("job.sh");
    for (group, program, deploy) in [("a", "./job.sh", "rm"), ("b", "./job.sh", "chmod -x"), ("c", "sh job.sh", "rm")] {
        fs::write(&file, format!("#!/bin/sh\n{deploy} job.sh\n")).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
        let line = ["consume", "q", "-g", group, "--from", "start", "-n", "3", "--exec", program];
        let said = printed(&command(&broker, &line).current_dir(folder.path()).output().await.unwrap(), 1, &line);
        assert!(said.contains("1 completed, 0 failed") && said.contains("cannot run"), "{said}");
    }
    says(&broker, 2, &["consume", "q", "-n", "3", "--exec", "python3 mistyped.py"]).await;
    let mut unread =
        command(&broker, &["consume", "q", "--from", "start", "-n", "3", "--exec", "yes"]).spawn().unwrap();
    drop(unread.stdout.take());
    printed(&unread.wait_with_output().await.unwrap(), 0, &[]);
    assert!(broker.db.dead_letters().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_script_is_noticed_however_the_command_names_it() {
    let (broker, folder) = (TestBroker::start().await, tempfile::tempdir().unwrap());
    broker.configure("q", json!({"retryLimit": 0})).await;
    broker.push_ids("q", "p", numbered("m", 0..3)).await;
    let app = folder.path().join("app");
    fs::create_dir(&app).unwrap();
    let path = format!("{}:{}", std::env::var("PATH").unwrap(), app.display());
    for (group, program) in
        [("a", "cd app && sh job.sh"), ("b", "cat | sh app/job.sh"), ("c", r#"sh "$APP"/job.sh"#), ("d", "bash job.sh")]
    {
        fs::write(app.join("job.sh"), r#"rm "$APP/job.sh""#).unwrap();
        let line = ["consume", "q", "-g", group, "--from", "start", "-n", "3", "--exec", program];
        let mut worker = command(&broker, &line);
        worker.current_dir(folder.path()).env("APP", &app).env("PATH", &path);
        let said = printed(&worker.output().await.unwrap(), 1, &line);
        assert!(said.contains("1 completed, 0 failed") && said.contains("no longer exists"), "{said}");
    }
    assert!(broker.db.dead_letters().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_pop_continues_after_a_proxy_has_closed_its_connection() {
    let (broker, listener) = (TestBroker::start().await, TcpListener::bind("127.0.0.1:0").await.unwrap());
    broker.push_ids("q", "p", ["late"]).await;
    let (proxy, address) = (Client::new(listener.local_addr().unwrap()), broker.address);
    let first_pop = std::sync::OnceLock::new();
    let relay = async |mut client: TcpStream| {
        let (mut server, mut request) = (TcpStream::connect(address).await.unwrap(), [0; 4096]);
        let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
        let requests = async {
            while let Ok(length @ 1..) = from_client.read(&mut request).await {
                if request.starts_with(b"GET /api/v1/pop") && first_pop.set(()).is_ok() {
                    break;
                }
                to_server.write_all(&request[..length]).await.unwrap();
            }
        };
        tokio::select! {
            () = requests => {}
            _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
        }
    };
    let clients = stream::repeat(()).then(|()| async { listener.accept().await.unwrap().0 });
    tokio::select! {
        said = says(&proxy, 0, &["pop", "q", "--wait", "5m"]) => assert!(said.contains("  late  "), "{said}"),
        () = clients.for_each_concurrent(None, &relay) => unreachable!(),
    }
}
