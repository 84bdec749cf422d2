use std::convert::Infallible;
use std::sync::atomic::{AtomicU32, Ordering};

use super::*;

#[tokio::test]
async fn a_panicking_task_is_started_again_and_counted() {
    let supervisor = Supervisor::new(&Shutdown::new());
    let starts = Arc::new(AtomicU32::new(0));
    let (third, reached) = tokio::sync::oneshot::channel();
    let third = Arc::new(Mutex::new(Some(third)));
    let seen = Arc::clone(&starts);
    supervisor.spawn("flaky", move |stop| {
        let start = seen.fetch_add(1, Ordering::SeqCst) + 1;
        let third = Arc::clone(&third);
        async move {
            match start {
                1 => panic!("first"),
                2 => Err("second".to_owned()),
                _ => {
                    let _ = third.lock().take().unwrap().send(());
                    stop.cancelled().await;
                    Ok(())
                }
            }
        }
    });
    reached.await.unwrap();
    assert_eq!(supervisor.restarts(), BTreeMap::from([("flaky", 2)]));
    assert_eq!(supervisor.running(), ["flaky"]);
    assert!(supervisor.stop(Duration::from_secs(5)).await.is_empty());
    assert!(supervisor.running().is_empty());
    assert_eq!(starts.load(Ordering::SeqCst), 3);
}

#[tokio::test]
async fn a_task_that_is_done_stays_done() {
    let supervisor = Supervisor::new(&Shutdown::new());
    supervisor.spawn("once", |_| async { Ok::<(), Infallible>(()) });
    supervisor.tasks.close();
    supervisor.tasks.wait().await;
    assert_eq!(supervisor.restarts(), BTreeMap::from([("once", 0)]));
}

#[tokio::test]
async fn a_task_that_does_not_stop_is_dropped_and_named() {
    let supervisor = Supervisor::new(&Shutdown::new());
    supervisor.spawn("deaf", |_| std::future::pending::<Result<(), Infallible>>());
    assert_eq!(supervisor.stop(Duration::from_millis(50)).await, ["deaf"]);
}

#[tokio::test]
async fn a_task_that_waits_to_be_restarted_stops_at_once() {
    let supervisor = Supervisor::new(&Shutdown::new());
    let (crashed, seen) = tokio::sync::mpsc::unbounded_channel();
    supervisor.spawn("hopeless", move |_| {
        let _ = crashed.send(());
        async { Err("no luck") }
    });
    let mut seen = seen;
    for _ in 0..3 {
        seen.recv().await.unwrap();
    }
    let before = Instant::now();
    assert!(supervisor.stop(Duration::from_secs(60)).await.is_empty());
    assert!(before.elapsed() < Duration::from_secs(5), "did not wait out the backoff");
}

#[tokio::test]
async fn tasks_go_on_while_requests_are_answered() {
    let shutdown = Shutdown::new();
    let supervisor = Supervisor::new(&shutdown);
    let (ask, asked) = tokio::sync::mpsc::channel::<tokio::sync::oneshot::Sender<()>>(1);
    let asked = Arc::new(tokio::sync::Mutex::new(asked));
    supervisor.spawn("server", move |stop| {
        let asked = asked.clone();
        async move {
            let mut asked = asked.lock().await;
            match stop.run_until_cancelled(asked.recv()).await {
                Some(Some(reply)) => {
                    let _ = reply.send(());
                    Err("crashes, and is needed again")
                }
                _ => Ok(()),
            }
        }
    });
    shutdown.begin();
    for _ in 0..2 {
        let (reply, answer) = tokio::sync::oneshot::channel();
        ask.send(reply).await.unwrap();
        timeout(Duration::from_secs(10), answer).await.unwrap().unwrap();
    }
    assert!(supervisor.stop(Duration::from_secs(5)).await.is_empty());
}

#[tokio::test]
async fn a_forced_shutdown_drops_the_tasks() {
    let shutdown = Shutdown::new();
    let supervisor = Supervisor::new(&shutdown);
    supervisor.spawn("deaf", |_| std::future::pending::<Result<(), Infallible>>());
    shutdown.force();
    assert!(supervisor.stop(Duration::from_secs(60)).await.is_empty());
}

#[tokio::test]
async fn a_periodic_task_runs_on_request_and_reports_its_result() {
    let supervisor = Supervisor::new(&Shutdown::new());
    let passes = Arc::new(AtomicU32::new(0));
    supervisor.repeat("daily", Duration::from_secs(86_400), &passes, |passes| async move {
        if passes.fetch_add(1, Ordering::SeqCst) == 0 { Ok(()) } else { Err("second") }
    });
    assert_eq!(supervisor.run_now("daily").await, Some(Ok(())));
    assert_eq!(supervisor.run_now("daily").await, Some(Err("second".to_owned())));
    assert_eq!(supervisor.run_now("hourly").await, None);
    supervisor.stop(Duration::from_secs(5)).await;
    assert_eq!(supervisor.run_now("daily").await, None);
    assert_eq!(passes.load(Ordering::SeqCst), 2);
}
