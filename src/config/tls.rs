//! TLS on the listener.

use std::path::PathBuf;

use clap::Args;

use super::{ConfigError, boolean};

/// With what the listener speaks TLS, if it does.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "TLS")]
pub struct TlsConfig {
    /// File with the broker's certificate and those between it and its authority (PEM). The broker then speaks https only, and reads the
    /// file again when it changes
    #[arg(long = "tls-cert", env = "REGENT_TLS_CERT", value_name = "FILE")]
    pub certificate: Option<PathBuf>,

    /// File with the private key of that certificate (PEM)
    #[arg(long = "tls-key", env = "REGENT_TLS_KEY", value_name = "FILE")]
    pub private_key: Option<PathBuf>,

    /// File with authorities (PEM): only clients with a certificate of one of them are served
    #[arg(long = "tls-client-ca", env = "REGENT_TLS_CLIENT_CA", value_name = "FILE")]
    pub client_authorities: Option<PathBuf>,

    /// Do not offer HTTP/2: for clients that would put more than 2,048 waiting pops on one connection
    #[arg(long = "tls-http1-only", env = "REGENT_TLS_HTTP1_ONLY", value_name = "BOOL", default_value = "false",
          num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, value_parser = boolean)]
    pub http1_only: bool,
}

impl TlsConfig {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let refuse = |flag, file: &PathBuf, why| Err(ConfigError::invalid(flag, file.display(), why));
        match (&self.certificate, &self.private_key, &self.client_authorities) {
            (Some(file), None, _) => refuse("tls-cert", file, "needs --tls-key with it"),
            (None, Some(file), _) => refuse("tls-key", file, "needs --tls-cert with it"),
            (None, None, Some(file)) => refuse("tls-client-ca", file, "needs --tls-cert and --tls-key with it"),
            _ => Ok(()),
        }
    }
}
