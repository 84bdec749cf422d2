//! Finds the files that the command of `regent consume --exec` needs. An interpreter reports a missing script with an
//! ordinary exit code, so only the file itself shows that such a failure is not the message's fault.
//!
//! This is no shell parser. It follows `cd`, and a variable or `~` at the start of a path, and ignores other syntax.

use std::env;
use std::path::{Path, PathBuf};

/// Programs whose first argument is a script.
const INTERPRETERS: [&str; 9] = ["sh", "bash", "dash", "zsh", "python", "node", "ruby", "perl", "php"];
const QUOTES: [char; 2] = ['"', '\''];

/// Returns the existing files that the command names, and the script that it starts with, even if that is missing.
pub fn needed_files(command: &str) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = Vec::new();
    let (mut folder, mut is_first) = (PathBuf::new(), true);
    for step in command.split(['|', '&', ';', '\n']) {
        // Words after a redirection, and the arguments of `tee`, are output files, which can come and go.
        let input = step.split('>').next().unwrap_or_default();
        let words: Vec<String> = input.split_whitespace().skip_while(|word| *word == "exec").map(expanded).collect();
        if words.first().is_none_or(|name| name == "tee") {
            is_first &= step.trim().is_empty();
            continue;
        }
        files.extend(words.iter().map(|word| folder.join(word.trim_matches(QUOTES))).filter(|path| path.exists()));
        match words.as_slice() {
            [name, target] if name == "cd" && folder.join(target).is_dir() => {
                folder.push(target);
                continue;
            }
            // A later script need not exist yet, because an earlier step may create it.
            [name, argument, ..] if is_first && is_script(name, argument) => files.push(script_path(&folder, argument)),
            _ => {}
        }
        is_first = false;
    }
    files
}

/// Whether a word has no quotes, variables or operators, which only the shell can interpret.
pub fn is_literal(word: &str) -> bool {
    word.chars().all(|c| c.is_alphanumeric() || "._-+/".contains(c))
}

/// Removes paired quotes, and expands the first component of a path such as `~/job.py` or `"$APP"/job.py`.
fn expanded(word: &str) -> String {
    let is_paired = word.matches(QUOTES).count() == 2;
    let word = if is_paired { word.replace(QUOTES, "") } else { word.to_owned() };
    let (first, rest) = word.split_at(word.find('/').unwrap_or(word.len()));
    let variable = if first == "~" { Some("HOME") } else { first.strip_prefix('$') };
    match variable.and_then(|name| env::var(name.trim_matches(['{', '}'])).ok()) {
        Some(value) => format!("{value}{rest}"),
        None => word,
    }
}

/// Whether the two words run a script, as in `python3 charge.py`.
fn is_script(program: &str, argument: &str) -> bool {
    let name = program.rsplit('/').next().unwrap_or(program).trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    let is_file = is_literal(argument) && !argument.starts_with('-') && Path::new(argument).extension().is_some();
    is_file && INTERPRETERS.contains(&name)
}

/// Looks for a script in the folder, and then in `PATH`, as bash does.
fn script_path(folder: &Path, script: &str) -> PathBuf {
    let (local, search) = (folder.join(script), env::var_os("PATH").unwrap_or_default());
    if local.exists() || script.contains('/') {
        return local;
    }
    env::split_paths(&search).map(|other| other.join(script)).find(|path| path.exists()).unwrap_or(local)
}
