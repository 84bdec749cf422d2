//! Directories that a run prepares once and copies for many tests.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A directory that is removed when this process ends. libtest has no teardown, so a shell waits for a pipe to close.
pub(super) struct Prepared {
    path: PathBuf,
    _remover: Child,
}

impl Prepared {
    /// Copies `source` with its owners and modes.
    pub(super) fn copy_of(source: &Path) -> Prepared {
        let path = PathBuf::from(format!("/tmp/regent-it-prepared-{}", uuid::Uuid::new_v4().simple()));
        let mut remover = Command::new("/bin/sh");
        remover.args(["-c", r#"cat >/dev/null; rm -rf "$1""#, "regent-it-prepared"]).arg(&path);
        // Ctrl-C must not reach the shell.
        remover.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        let prepared = Prepared { path, _remover: remover.spawn().expect("sh runs") };
        copy(source, &prepared.path);
        prepared
    }

    pub(super) fn copy_to(&self, destination: &Path) {
        copy(&self.path, destination);
    }
}

fn copy(source: &Path, destination: &Path) {
    run(Command::new("cp").arg("-Rp").arg(source).arg(destination));
}

/// Runs a program that must succeed.
pub(super) fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
