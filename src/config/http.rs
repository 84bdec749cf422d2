//! Settings of the HTTP listener: its address, limits and timeouts.

use std::net::Ipv6Addr;

use clap::Args;

use super::ConfigError;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "HTTP")]
pub struct HttpConfig {
    /// IP address or host name to listen on, without a port. Use 0.0.0.0 to accept connections from other machines,
    /// which requires tokens, client certificates or --jwt-enabled=false
    #[arg(long, env = "QUEEN_BIND_ADDR", value_name = "ADDRESS", default_value = "127.0.0.1")]
    pub host: String,

    /// TCP port for the HTTP API and the web console; 0 picks any free port
    #[arg(long, env = "PORT", value_name = "PORT", default_value_t = 6632)]
    pub port: u16,

    /// Maximum size of a request body, in bytes. A larger request is rejected with HTTP 413
    #[arg(long = "body-bytes-max", env = "QUEEN_MAX_BODY_BYTES", value_name = "BYTES", default_value_t = 64 * 1024 * 1024)]
    pub body_bytes_max: usize,

    /// Extra host names that the broker accepts in the Host and Origin headers, separated by commas. To block malicious
    /// web pages, the broker rejects cross-site browser requests, and local requests for a public host name. Add your
    /// public name if a reverse proxy on this machine forwards it to the broker
    #[arg(long, env = "REGENT_ALLOWED_HOSTS", value_name = "NAMES", value_delimiter = ',')]
    pub allowed_hosts: Vec<String>,

    /// Origins of web pages that may call the API from a browser (CORS), separated by commas, for example
    /// https://console.example
    #[arg(long, env = "REGENT_CORS_ORIGINS", value_name = "ORIGINS", value_delimiter = ',')]
    pub cors_origins: Vec<String>,

    /// Maximum number of client connections; 0 allows as many as the open-file limit permits. At the limit, a new
    /// connection replaces the one that has been idle longest
    #[arg(long, env = "REGENT_CONNECTIONS_MAX", value_name = "N", default_value_t = 0)]
    pub connections_max: usize,

    /// Throttle a client that gets more than this many HTTP 400 or 413 responses in ten seconds; 0 turns throttling
    /// off. Clients are identified by IP address, tenant and token subject, so programs behind one proxy can be
    /// throttled together
    #[arg(long, env = "REGENT_BAD_REQUESTS_MAX", value_name = "N", default_value_t = 0)]
    pub bad_requests_max: u32,

    /// How long the broker waits for a client that has stopped sending its request or reading its response, in
    /// milliseconds. The connection is then closed
    #[arg(long = "client-timeout-ms", env = "REGENT_CLIENT_TIMEOUT_MS", value_name = "MS", default_value_t = 20_000)]
    pub client_timeout_ms: u64,

    /// How long a client connection may stay idle between requests, in milliseconds. Keep this above the idle timeout
    /// of any proxy or load balancer in front of the broker
    #[arg(long = "idle-timeout-ms", env = "REGENT_IDLE_TIMEOUT_MS", value_name = "MS", default_value_t = 900_000)]
    pub idle_timeout_ms: u64,

    /// How long the broker keeps accepting requests after SIGTERM, in milliseconds. During this time /readyz returns
    /// 503, so that a load balancer can stop sending traffic; 0 skips the delay
    #[arg(long = "stop-delay-ms", env = "REGENT_STOP_DELAY_MS", value_name = "MS", default_value_t = 500)]
    pub stop_delay_ms: u64,

    /// How long a broker that is shutting down waits for requests in progress before it closes their connections, in
    /// milliseconds; 0 does not wait
    #[arg(long = "drain-ms-max", env = "REGENT_DRAIN_MS_MAX", value_name = "MS", default_value_t = 30_000)]
    pub drain_ms_max: u64,
}

impl HttpConfig {
    pub(super) fn resolve(&mut self) {
        for list in [&mut self.allowed_hosts, &mut self.cors_origins] {
            list.iter_mut().for_each(|name| *name = name.trim().trim_end_matches('/').to_owned());
            list.retain(|name| !name.is_empty());
        }
        // Add the host of each CORS origin to the allowed hosts. Otherwise the broker would reject its requests as
        // cross-site.
        let host = |origin: &String| Some(origin.split_once("://")?.1.split(':').next()?.to_owned());
        self.allowed_hosts.extend(self.cors_origins.iter().filter_map(host));
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let bare = self.host.strip_circumfix('[', ']').unwrap_or(&self.host);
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
                return Err(ConfigError::invalid(
                    "cors-origins",
                    origin,
                    "must be an origin such as https://console.example",
                ));
            }
        }
        if self.host.trim().is_empty() {
            return Err(ConfigError::invalid("host", &self.host, "must not be empty"));
        }
        Ok(())
    }
}
