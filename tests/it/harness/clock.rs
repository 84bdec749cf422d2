//! A wall clock that a test can set for the processes that it starts. The machine's own clock is not changed.
//!
//! The processes preload `clock.c`, which reads the offset from shared memory, so all of PostgreSQL's backends see a
//! change at the same moment. This works on Linux only.

use std::fs::{File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::Command;
use std::sync::Arc;

use tempfile::TempDir;

#[derive(Clone)]
pub struct Clock {
    library: String,
    offset: String,
    _dir: Arc<TempDir>,
}

impl Clock {
    /// Creates a clock that shows the true time.
    pub fn new() -> Clock {
        let dir = TempDir::with_prefix_in("regent-it-clock-", "/tmp").unwrap();
        let [root, source, library, offset] =
            ["", "clock.c", "clock.so", "offset"].map(|name| dir.path().join(name).display().to_string());
        std::fs::write(&source, include_str!("clock.c")).unwrap();
        std::fs::write(&offset, 0_i64.to_ne_bytes()).unwrap();
        let built = Command::new("cc").args(["-shared", "-fPIC", "-o", &library, &source]).output().expect("cc runs");
        assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
        // PostgreSQL may run as another user.
        for path in [&root, &library, &offset] {
            std::fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        }
        Clock { library, offset, _dir: Arc::new(dir) }
    }

    /// Sets the clock this far ahead of the true time, with immediate effect.
    pub fn set_ahead(&self, seconds: i64) {
        File::options().write(true).open(&self.offset).unwrap().write_all_at(&seconds.to_ne_bytes(), 0).unwrap();
    }

    /// The environment variables that make a process use this clock.
    pub fn variables(&self) -> [(&str, &str); 2] {
        [("LD_PRELOAD", &self.library), ("REGENT_IT_CLOCK", &self.offset)]
    }
}
