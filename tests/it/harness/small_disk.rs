//! A file system that a test can fill.

use std::path::PathBuf;
use std::process::Command;

use super::{BrokerProcess, report_skipped};

pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Restarts the broker with a new embedded database on `mib` MiB. Returns `None` if the test must be skipped.
    pub async fn under(process: &mut BrokerProcess, mib: u32) -> Option<SmallDisk> {
        process.terminate();
        let options = format!("size={mib}m,mode=755");
        let mount =
            Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(process.data_dir()).output();
        if !mount.is_ok_and(|output| output.status.success()) {
            report_skipped("this user may not mount a file system");
            return None;
        }
        let disk = SmallDisk(process.data_dir());
        process.restart().await;
        Some(disk)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
