//! The HTTP listener.

use std::net::Ipv6Addr;

use clap::Args;

use super::ConfigError;

/// Where the broker listens and how much of a request it reads.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "HTTP")]
pub struct HttpConfig {
    /// Address to listen on, without a port. Use 0.0.0.0 to serve other machines
    #[arg(long, env = "QUEEN_BIND_ADDR", value_name = "ADDRESS", default_value = "127.0.0.1")]
    pub host: String,

    /// TCP port to listen on; 0 takes any free one
    #[arg(long, env = "PORT", value_name = "PORT", default_value_t = 6632)]
    pub port: u16,

    /// Largest request body in bytes; a larger one is answered with 413
    #[arg(long = "body-bytes-max", env = "QUEEN_MAX_BODY_BYTES", value_name = "BYTES", default_value_t = 64 * 1024 * 1024)]
    pub body_bytes_max: usize,

    /// Further host names of this broker, separated by commas: one that a proxy on this machine passes on, or whose pages may call
    /// the broker
    #[arg(long, env = "REGENT_ALLOWED_HOSTS", value_name = "NAMES", value_delimiter = ',')]
    pub allowed_hosts: Vec<String>,

    /// Web pages that may call the broker from a browser (CORS), separated by commas: https://console.example
    #[arg(long, env = "REGENT_CORS_ORIGINS", value_name = "ORIGINS", value_delimiter = ',')]
    pub cors_origins: Vec<String>,

    /// Most connections of clients; 0 for as many as the limit of open files allows
    #[arg(long, env = "REGENT_CONNECTIONS_MAX", value_name = "N", default_value_t = 0)]
    pub connections_max: usize,

    /// A client that sends more bad requests in ten seconds is throttled; 0 throttles nobody
    #[arg(long, env = "REGENT_BAD_REQUESTS_MAX", value_name = "N", default_value_t = 0)]
    pub bad_requests_max: u32,

    /// How long a client may keep the broker waiting for the rest of a request, or take nothing of an answer, in milliseconds
    #[arg(long = "client-timeout-ms", env = "REGENT_CLIENT_TIMEOUT_MS", value_name = "MS", default_value_t = 20_000)]
    pub client_timeout_ms: u64,

    /// How long a connection may be idle between two requests, in milliseconds: longer than any proxy keeps it
    #[arg(long = "idle-timeout-ms", env = "REGENT_IDLE_TIMEOUT_MS", value_name = "MS", default_value_t = 900_000)]
    pub idle_timeout_ms: u64,

    /// How long the broker serves on after SIGTERM while /health says 503, in milliseconds: longer than a balancer needs to notice
    #[arg(long = "stop-delay-ms", env = "REGENT_STOP_DELAY_MS", value_name = "MS", default_value_t = 500)]
    pub stop_delay_ms: u64,

    /// How long it then waits for clients that take their time, in milliseconds
    #[arg(long = "drain-ms-max", env = "REGENT_DRAIN_MS_MAX", value_name = "MS", default_value_t = 30_000)]
    pub drain_ms_max: u64,
}

impl HttpConfig {
    pub(super) fn resolve(&mut self) {
        for list in [&mut self.allowed_hosts, &mut self.cors_origins] {
            list.iter_mut().for_each(|name| *name = name.trim().trim_end_matches('/').to_owned());
            list.retain(|name| !name.is_empty());
        }
        // Whose pages may read answers may ask.
        let host = |origin: &String| Some(origin.split_once("://")?.1.split(':').next()?.to_owned());
        self.allowed_hosts.extend(self.cors_origins.iter().filter_map(host));
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let bare = self.host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(&self.host);
        if bare.contains(':') && bare.parse::<Ipv6Addr>().is_err() {
            return Err(ConfigError::invalid(
                "host",
                &self.host,
                "must be an address or name without a port (see --port)",
            ));
        }
        for origin in &self.cors_origins {
            let address = origin.strip_prefix("https://").or_else(|| origin.strip_prefix("http://"));
            if address.is_none_or(|address| address.is_empty() || address.contains(['/', '*', '@'])) {
                return Err(ConfigError::invalid("cors-origins", origin, "must be like https://console.example"));
            }
        }
        if self.host.trim().is_empty() {
            return Err(ConfigError::invalid("host", &self.host, "must not be empty"));
        }
        Ok(())
    }
}
