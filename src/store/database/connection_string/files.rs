//! The service file and the password file of libpq.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::SettingError;
use super::syntax::Pairs;

/// A path under the home directory of the broker's system user.
pub(in crate::store::database) fn in_home(path: &str) -> Option<PathBuf> {
    std::env::home_dir().map(|home| home.join(path))
}

/// Returns the parameters of the named service, or `None` if no service file defines it.
pub(super) fn service(name: &str) -> Result<Option<Pairs>, SettingError> {
    let own = std::env::var_os("PGSERVICEFILE").map(PathBuf::from).or_else(|| in_home(".pg_service.conf"));
    // libpq's system directory is chosen at compile time, so try those of the common Linux distributions.
    let usual = ["/etc/postgresql-common", "/etc/sysconfig/pgsql", "/etc/postgresql", "/etc"].map(PathBuf::from);
    let directories = std::env::var_os("PGSYSCONFDIR").map_or(usual.to_vec(), |directory| vec![directory.into()]);
    for path in own.into_iter().chain(directories.iter().map(|directory| directory.join("pg_service.conf"))) {
        let Ok(bytes) = std::fs::read(&path) else { continue };
        let text = String::from_utf8_lossy(&bytes);
        let mut lines = text.lines().map(str::trim).zip(1..);
        if !lines.any(|(line, _)| line.starts_with(&format!("[{name}]"))) {
            continue;
        }
        let section = lines.take_while(|(line, _)| !line.starts_with('['));
        let settings = section.filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
        let pairs = settings.map(|(line, number)| match line.split_once('=') {
            Some((keyword, value)) if keyword != "service" && super::keywords::is_known(keyword) => {
                Ok((keyword.to_owned(), value.to_owned()))
            }
            _ => Err(SettingError::new(
                format!("line {number} of the service file {}", path.display()),
                "must have the form keyword=value, with a keyword of libpq",
            )),
        });
        return pairs.collect::<Result<_, _>>().map(Some);
    }
    Ok(None)
}

/// Whether the file's permissions give other users access to it. libpq ignores such a password file.
pub(super) fn is_exposed(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o077 != 0)
}

/// The password in the first line of a password file that matches the host, port, database and user in `wanted`.
pub(super) fn password(path: &Path, wanted: [&str; 4]) -> Option<String> {
    if is_exposed(path) {
        return None;
    }
    let bytes = std::fs::read(path).ok()?;
    String::from_utf8_lossy(&bytes).lines().filter(|line| !line.starts_with('#')).find_map(|line| {
        let mut rest = line;
        for wanted in wanted {
            rest = match rest.strip_prefix("*:") {
                Some(rest) => rest,
                None => Some(unescaped(rest, Some(':'))).filter(|(field, _)| field == wanted)?.1?,
            };
        }
        // The password is the rest of the line, so a colon in it needs no backslash.
        Some(unescaped(rest, None).0)
    })
}

/// The unescaped text before the first `end`, and the text after it if there is one.
fn unescaped(line: &str, end: Option<char>) -> (String, Option<&str>) {
    let (mut characters, mut field) = (line.chars(), String::new());
    while let Some(character) = characters.next() {
        if Some(character) == end {
            return (field, Some(characters.as_str()));
        }
        field.push(if character == '\\' { characters.next().unwrap_or('\\') } else { character });
    }
    (field, None)
}
