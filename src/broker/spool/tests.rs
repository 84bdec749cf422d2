//! Tests of the spool on a disk that fails.

use super::*;
use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::ids::TenantId;

const Q: QueueName<&str> = QueueName { tenant: TenantId::DEFAULT, name: "q" };

fn held() -> Held {
    Memory::new(1 << 20).try_take(Purpose::Request, 1).unwrap()
}

fn message<'a>(partition: &'a str) -> Spooled<'a> {
    let (id, payload, encrypts) = (Uuid::new_v4(), b"1".as_slice(), Some(false));
    Spooled { queue: Q, partition, transaction_id: None, id, payload, encrypts, tried: None, headers: None }
}

fn open(dir: &Path) -> Spool {
    let config = SpoolConfig { file_buffer_dir: None, mib_max: 1, records_per_file: 10, file_buffer_adopt: None };
    Spool::open(dir, &config, None).unwrap()
}

/// While the disk fails, no message is reported as spooled. Once it works again, the spool recovers without a restart.
#[tokio::test]
async fn an_unavailable_disk_fails_writes_and_then_recovers() {
    let dir = tempfile::TempDir::new().unwrap();
    let place = dir.path().join("spool");
    let spool = open(&place);
    let held = held();
    assert!(spool.store(&[message("p")], None, &held).await[0].is_ok());
    let elsewhere = dir.path().join("elsewhere");
    std::fs::rename(&place, &elsewhere).unwrap();
    assert!(spool.store(&[message("p"), message("q")], None, &held).await.iter().all(Result::is_err));
    std::fs::rename(&elsewhere, &place).unwrap();
    assert!(spool.store(&[message("p")], None, &held).await[0].is_ok());
    assert_eq!(spool.stats().pending, 2);
    assert!(!spool.holds(Q, "q"));
    drop(spool);
    // Load the files as a restarted broker would.
    let again = Backlog::default();
    Files::default().load(files::spool_files(&place), None, &mut |record| again.add_existing(record));
    assert_eq!(again.records(), 2);
}

/// A spool write fails after its client has disconnected. The spool must not count those messages as stored (invariant
/// I15).
#[tokio::test]
async fn a_failed_write_after_a_disconnect_leaves_no_backlog() {
    let dir = tempfile::TempDir::new().unwrap();
    let place = dir.path().join("spool");
    let spool = open(&place);
    std::fs::remove_dir_all(&place).unwrap();
    let held = held();
    for _ in 0..20 {
        let _ = tokio::time::timeout(Duration::ZERO, spool.store(&[message("left")], None, &held)).await;
    }
    // Writes are processed in order, so the earlier ones have finished when this one returns.
    assert!(spool.store(&[message("asked")], None, &held).await[0].is_err());
    assert!(!spool.holds(Q, "left") && !spool.holds(Q, "asked"));
    assert_eq!(spool.stats().pending, 0);
}
