//! Every connection parameter of libpq 18, with its environment variable and what the broker does with it.

#[derive(Clone, Copy)]
pub(super) enum Support {
    Full,
    /// The broker supports only the listed values of the parameter. It ignores any other value, and logs the given
    /// reason.
    Only(&'static [&'static str], &'static str),
    /// A requirement that the broker cannot enforce. Any value that is not listed is an error with the given reason.
    Refused(&'static [&'static str], &'static str),
}
use Support::{Full, Only, Refused};

const ANY_METHOD: &str =
    "the broker uses any password method that the server asks for. Remove it, and use sslmode=verify-full";
const NO_DIRECT_TLS: &str = "the broker always asks the server before it starts TLS. Remove it, and keep sslmode";
const OPTIONAL_CERT: &str = "the broker sends its certificate only if the server asks for it. Use allow or disable";
const NO_PEER: &str = "the broker does not check which system user runs the server. Remove it";
const NO_GSS_ENCRYPTION: &str = "the broker does not support GSSAPI. Remove it, and use sslmode=verify-full";
const NO_GSS: &str = "the broker does not support GSSAPI or Kerberos";
const NO_OAUTH: &str = "the broker does not support OAuth";
const NO_SCRAM_KEYS: &str = "the broker authenticates with a password or a client certificate";
const OWN_TIMEOUTS: &str = "the broker detects dead connections with its own timeouts";
const PROTOCOL: &str = "the broker uses protocol version 3.0";
/// The warning for a user who sets `application_name`. The name is fixed because brokers use it to find each other's
/// sessions in `pg_stat_activity`.
const FIXED_NAME: &str = "brokers recognize each other's sessions by the name \"regent\"";

/// Each libpq connection parameter, with its environment variable (or "") and how far the broker supports it.
pub(super) const KEYWORDS: &[(&str, &str, Support)] = &[
    ("host", "PGHOST", Full),
    ("hostaddr", "PGHOSTADDR", Full),
    ("port", "PGPORT", Full),
    ("dbname", "PGDATABASE", Full),
    ("user", "PGUSER", Full),
    ("password", "PGPASSWORD", Full),
    ("passfile", "PGPASSFILE", Full),
    ("service", "PGSERVICE", Full),
    ("connect_timeout", "PGCONNECT_TIMEOUT", Full),
    // sqlx reads PGOPTIONS itself.
    ("options", "", Full),
    ("target_session_attrs", "PGTARGETSESSIONATTRS", Full),
    ("load_balance_hosts", "PGLOADBALANCEHOSTS", Full),
    ("sslmode", "PGSSLMODE", Full),
    ("requiressl", "PGREQUIRESSL", Full),
    ("ssl", "", Full),
    ("sslrootcert", "PGSSLROOTCERT", Full),
    ("sslcrl", "PGSSLCRL", Full),
    ("sslcrldir", "PGSSLCRLDIR", Full),
    ("sslcert", "PGSSLCERT", Full),
    ("sslkey", "PGSSLKEY", Full),
    ("sslpassword", "", Full),
    ("sslsni", "PGSSLSNI", Full),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION", Full),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", Full),
    // This parameter belongs to sqlx, not to libpq.
    ("statement-cache-capacity", "", Full),
    ("sslcertmode", "PGSSLCERTMODE", Refused(&["disable", "allow"], OPTIONAL_CERT)),
    ("channel_binding", "PGCHANNELBINDING", Full),
    ("require_auth", "PGREQUIREAUTH", Refused(&[], ANY_METHOD)),
    ("requirepeer", "PGREQUIREPEER", Refused(&[], NO_PEER)),
    ("gssencmode", "PGGSSENCMODE", Refused(&["disable", "prefer"], NO_GSS_ENCRYPTION)),
    ("sslnegotiation", "PGSSLNEGOTIATION", Refused(&["postgres"], NO_DIRECT_TLS)),
    ("sslcompression", "PGSSLCOMPRESSION", Only(&["0"], "the broker does not compress TLS traffic")),
    ("sslkeylogfile", "", Only(&[], "the broker does not log TLS keys")),
    ("application_name", "PGAPPNAME", Only(&["regent"], FIXED_NAME)),
    ("fallback_application_name", "", Only(&["regent"], FIXED_NAME)),
    ("client_encoding", "PGCLIENTENCODING", Only(&["UTF8", "UTF-8", "unicode", "auto"], "the broker always uses UTF8")),
    ("replication", "", Only(&["0", "false", "off", "no"], "the broker needs ordinary sessions")),
    ("keepalives", "", Only(&["0"], OWN_TIMEOUTS)),
    ("keepalives_idle", "", Only(&["0"], OWN_TIMEOUTS)),
    ("keepalives_interval", "", Only(&["0"], OWN_TIMEOUTS)),
    ("keepalives_count", "", Only(&["0"], OWN_TIMEOUTS)),
    ("tcp_user_timeout", "", Only(&["0"], OWN_TIMEOUTS)),
    ("min_protocol_version", "PGMINPROTOCOLVERSION", Refused(&["3.0"], PROTOCOL)),
    ("max_protocol_version", "PGMAXPROTOCOLVERSION", Only(&["3.0", "3.2", "latest"], PROTOCOL)),
    ("krbsrvname", "PGKRBSRVNAME", Only(&[], NO_GSS)),
    ("gsslib", "PGGSSLIB", Only(&[], NO_GSS)),
    ("gssdelegation", "PGGSSDELEGATION", Only(&["0"], NO_GSS)),
    ("scram_client_key", "", Only(&[], NO_SCRAM_KEYS)),
    ("scram_server_key", "", Only(&[], NO_SCRAM_KEYS)),
    ("oauth_issuer", "", Only(&[], NO_OAUTH)),
    ("oauth_client_id", "", Only(&[], NO_OAUTH)),
    ("oauth_client_secret", "", Only(&[], NO_OAUTH)),
    ("oauth_scope", "", Only(&[], NO_OAUTH)),
];

/// Translates sqlx's spelling of a connection parameter, such as `ssl-mode`, to libpq's. Both must work in URLs.
pub(super) fn canonical(keyword: &str) -> &str {
    match keyword {
        "ssl-mode" => "sslmode",
        "ssl-root-cert" | "ssl-ca" => "sslrootcert",
        "ssl-cert" => "sslcert",
        "ssl-key" => "sslkey",
        other => other,
    }
}

/// Whether a parameter concerns the security of a connection. This also recognizes the spellings of other drivers, such
/// as `sslMode`, `channelBinding` and `tls`.
pub(super) fn concerns_security(keyword: &str) -> bool {
    let letters = keyword.to_ascii_lowercase().replace(['_', '-'], "");
    ["ssl", "tls", "channelbinding", "requireauth", "requirepeer", "gssenc"].iter().any(|part| letters.contains(part))
}

pub(super) fn is_known(keyword: &str) -> bool {
    KEYWORDS.iter().any(|(known, ..)| *known == keyword)
}
