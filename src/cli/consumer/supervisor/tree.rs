//! The processes that one run of a program has started.
//!
//! They share a process group, but a child can leave it, as `timeout` and `setsid` do. On Linux the supervisor adopts
//! orphans, so all of them stay its descendants and can be found in `/proc`.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{ChildStdin, Command, Stdio};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::{Exit, SHELL};

pub struct Tree {
    /// The shell, which leads the process group.
    pub root: Pid,
    /// How the shell ended, once it has.
    pub exit: Option<Exit>,
}

impl Tree {
    pub fn spawn(command: &str) -> io::Result<(Tree, Option<ChildStdin>)> {
        // Some sandboxes and emulators refuse this. The process group still works there.
        #[cfg(target_os = "linux")]
        let _ = nix::sys::prctl::set_child_subreaper(true);
        let mut shell = Command::new(SHELL).args(["-c", command]).stdin(Stdio::piped()).process_group(0).spawn()?;
        Ok((Tree { root: Pid::from_raw(shell.id().cast_signed()), exit: None }, shell.stdin.take()))
    }

    /// Collects the processes that have exited, and returns whether none is left.
    pub fn reap(&mut self) -> bool {
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) if pid == self.root => self.exit = Some(Exit::Code(code)),
                Ok(WaitStatus::Signaled(pid, signal, _)) if pid == self.root => {
                    self.exit = Some(Exit::Signal(signal as i32))
                }
                Err(Errno::ECHILD) => return killpg(self.root, None).is_err(),
                Ok(WaitStatus::StillAlive) | Err(_) => return false,
                Ok(_) => {}
            }
        }
    }

    /// Sends the signal to each process once. Errors are ignored, because a process can exit at any time.
    pub fn signal(&self, signal: Signal) {
        let _ = killpg(self.root, signal);
        let (mut others, mut parents) = (processes(), vec![Pid::this()]);
        while let Some(parent) = parents.pop() {
            for child in others.extract_if(.., |process| process.parent == parent) {
                if child.group != self.root {
                    let _ = kill(child.id, signal);
                }
                parents.push(child.id);
            }
        }
    }
}

struct Process {
    id: Pid,
    parent: Pid,
    group: Pid,
}

/// Lists the machine's processes. The list is empty on systems without `/proc`.
fn processes() -> Vec<Process> {
    let pid = |text: &str| text.parse().ok().map(Pid::from_raw);
    let read = |entry: std::fs::DirEntry| {
        let id = pid(entry.file_name().to_str()?)?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // The format is `id (name) state parent group ...`, and the name can contain anything.
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(1);
        Some(Process { id, parent: pid(fields.next()?)?, group: pid(fields.next()?)? })
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}
