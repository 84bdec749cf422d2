//! The user, password, database and server options with which a session starts.

use std::path::PathBuf;

use nix::unistd::{User, geteuid};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use sqlx::postgres::PgConnectOptions;

use super::{Address, Host, Parameters, SettingError, Source, files};

/// The credentials and startup parameters of a session. There is no `Debug`, because sqlx would print the password.
#[derive(Clone)]
pub(in crate::store::database) struct Login {
    /// The sqlx connection options, except for the server's address and the TLS settings.
    pub(in crate::store::database) options: PgConnectOptions,
    /// The files in which to look up the password. Empty if the password was given directly.
    password_files: Vec<PathBuf>,
}

impl Login {
    /// The options for one host. Password files are read each time, so that a new password needs no restart.
    pub(in crate::store::database) fn at(&self, host: &Host) -> PgConnectOptions {
        let other_name = match host.address() {
            Address::Socket(_) => "localhost".to_owned(),
            Address::Tcp(address) => address,
        };
        let (port, user) = (host.port.to_string(), self.options.get_username());
        let database = self.options.get_database().unwrap_or(user);
        let password = self.password_files.iter().find_map(|path| {
            [&host.name, &other_name].iter().find_map(|name| files::password(path, [name, &port, database, user]))
        });
        password.iter().fold(self.options.clone(), |options, password| options.password(password))
    }
}

impl Parameters {
    fn password_files(&self) -> Vec<PathBuf> {
        if self.get("password").is_some() || self.source != Source::User {
            return Vec::new();
        }
        let named = self.get("passfile").map(PathBuf::from);
        if named.as_ref().is_some_and(|path| !path.exists()) {
            self.ignore("passfile", "names a file that does not exist");
        }
        let paths: Vec<PathBuf> = named.into_iter().chain(files::in_home(".pgpass")).collect();
        for path in paths.iter().filter(|path| files::is_exposed(path)) {
            tracing::warn!("ignoring the password file {}: its permissions must be 0600 or less", path.display());
        }
        paths
    }

    pub(in crate::store::database) fn login(&self) -> Result<Login, SettingError> {
        let [user, password, database, server_options] =
            ["user", "password", "dbname", "options"].map(|keyword| self.get(keyword));
        // Only a URL can pass the `options` string to sqlx unchanged. The empty password stops sqlx from reading the
        // password file itself and logging its malformed lines.
        let mut url = "postgres://localhost?password=".to_owned();
        if let Some(server_options) = server_options {
            url = format!("{url}&options={}", utf8_percent_encode(server_options, NON_ALPHANUMERIC));
        }
        let mut options: PgConnectOptions = url.parse().map_err(|_| self.error("options", "cannot be read"))?;
        if let Some(capacity) = self.get("statement-cache-capacity") {
            let capacity = capacity.parse().map_err(|_| self.error("statement-cache-capacity", "must be a number"))?;
            options = options.statement_cache_capacity(capacity);
        }
        // Like libpq, default to the name of the system user.
        let user = user.map(str::to_owned).or_else(system_user);
        let user =
            user.ok_or_else(|| self.error("user", "must be set, because the broker's system user has no name"))?;
        let options = options
            .username(&user)
            .database(database.unwrap_or(&user))
            .password(password.unwrap_or_default())
            .application_name("regent");
        Ok(Login { options, password_files: self.password_files() })
    }
}

fn system_user() -> Option<String> {
    User::from_uid(geteuid()).ok().flatten().map(|user| user.name)
}
