//! A first start with the default settings logs no warnings.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use nix::unistd::geteuid;

use crate::harness::{BrokerProcess, report_skipped};

const ORDINARY_MACHINE: [(&str, &str); 2] = [(BrokerProcess::OPEN_FILES, "1024"), ("RUST_LOG", "warn")];

fn assert_no_warnings(broker: &BrokerProcess) {
    let log = broker.log();
    assert!(log.contains("regent serves on"), "the log was not captured");
    assert!(!log.contains("WARN") && !log.contains("ERROR"), "a first start must log no warnings or errors");
}

#[tokio::test]
async fn a_low_open_file_limit_causes_no_warning() {
    let mut broker = BrokerProcess::first_start(&ORDINARY_MACHINE).await;
    // The log is written in the background, and is complete only after the exit.
    broker.terminate();
    assert_no_warnings(&broker);
}

#[tokio::test]
async fn a_start_as_root_in_a_private_directory_causes_no_warning() {
    if !geteuid().is_root() {
        report_skipped("this user is not root");
        return;
    }
    let mut broker = BrokerProcess::first_start(&ORDINARY_MACHINE).await;
    broker.terminate();
    let data = broker.data_dir();
    fs::remove_dir_all(&data).unwrap();
    fs::set_permissions(data.parent().unwrap(), fs::Permissions::from_mode(0o700)).unwrap();

    broker.restart_with(&ORDINARY_MACHINE).await;
    broker.terminate();
    let cluster = fs::read_link(data.join("postgres")).expect("the cluster is outside the private directory");
    fs::remove_dir_all(cluster).unwrap();
    assert_no_warnings(&broker);
}
