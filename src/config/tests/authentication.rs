//! Tests that insecure authentication settings are rejected at startup, with an error that names the setting.

use super::*;

const LONG: &str = "a secret that has more than thirty-two bytes";
const ON: (&str, &str) = ("JWT_ENABLED", "true");
const BY_HEADER: (&str, &str) = ("QUEEN_TENANCY_HEADER", "1");

#[test]
fn everybody_is_served_by_default_and_roles_have_the_documented_names() {
    let config = env([]).authentication;
    assert!(!config.jwt_enabled && !config.tenancy_header);
    assert_eq!((config.jwt_algorithm.as_deref(), config.jwt_clock_skew), (None, 30));
    assert_eq!(config.skip_paths().collect::<Vec<_>>(), ["/health", "/metrics/prometheus", "/metrics", "/"]);
    assert_eq!(env([("JWT_SKIP_PATHS", "")]).authentication.skip_paths().count(), 0, "an empty list is a list");
    assert_eq!(env([("JWT_CLOCK_SKEW", "0")]).authentication.jwt_clock_skew, 0);
    assert!(!env([("JWT_ENABLED", "")]).authentication.jwt_enabled, "empty is the default");
}

#[test]
fn tokens_that_no_key_could_check_are_a_fault_of_the_configuration() {
    let refused = |settings: [(&str, &str); 2]| refusal([], [ON, settings[0], settings[1]]);
    let none = ("JWT_ISSUER", "x");
    for symmetric in ["HS256", "HS384", "HS512", "auto"] {
        let text = refused([("JWT_ALGORITHM", symmetric), none]);
        assert!(
            text.contains("REGENT_JWT_SECRET, REGENT_JWT_PUBLIC_KEY or REGENT_JWT_JWKS_URL"),
            "{symmetric}: {text}"
        );
    }
    for public in ["RS256", "RS384", "RS512", "PS256", "ES256", "ES384", "EdDSA"] {
        let text = refused([("JWT_ALGORITHM", public), ("JWT_SECRET", LONG)]);
        assert!(text.contains("REGENT_JWT_PUBLIC_KEY or REGENT_JWT_JWKS_URL"), "{public}: {text}");
    }
    let unknown = refused([("JWT_ALGORITHM", "none"), ("JWT_SECRET", LONG)]);
    assert!(unknown.contains("JWT_ALGORITHM") && unknown.ends_with(&ALGORITHMS.join(", ")), "{unknown}");
    for url in ["keys.example/jwks", "https://", "https://user:hunter2@keys.example/"] {
        let text = refused([("JWT_ALGORITHM", "RS256"), ("JWT_JWKS_URL", url)]);
        assert!(text.contains("JWT_JWKS_URL") && !text.contains("hunter2"), "{url}: {text}");
    }
    let public_secret = refused([("JWT_SECRET", "-----BEGIN PUBLIC KEY-----"), none]);
    assert!(public_secret.contains("everybody could sign"), "{public_secret}");
    assert!(refusal(["--jwt-secret", ""], []).contains("is empty"));
    assert!(load(["--jwt-secret", LONG], []).unwrap().authentication.jwt_enabled, "a flag is never another program's");
    assert!(env([("JWT_ALGORITHM", "none")]).report.warnings.is_empty(), "nothing is checked while it is off");
}

#[test]
fn the_tenant_header_needs_a_trusted_proxy_or_a_claim() {
    let bound = ("REGENT_JWT_TENANT_CLAIM", "tenant");
    assert!(refusal([], [BY_HEADER]).contains("REGENT_TRUSTED_PROXY"));
    assert!(env([BY_HEADER, ("QUEEN_KV_TRUSTED_PROXY", "true")]).authentication.tenancy_header);
    assert!(env([BY_HEADER, ON, ("JWT_SECRET", LONG), bound]).authentication.tenancy_header, "the token answers");
    assert!(refusal([], [BY_HEADER, bound]).contains("JWT_ENABLED=true"));
    assert!(refusal([], [ON, ("JWT_SECRET", LONG), bound]).contains("REGENT_TENANCY_HEADER=true"));
    let open = refusal([], [BY_HEADER, ON, ("JWT_SECRET", LONG), bound, ("JWT_SKIP_PATHS", "/health,/api/v1/push")]);
    assert!(open.contains("/api/v1/push") && open.contains("open to everybody"), "{open}");
    let open = refusal([], [BY_HEADER, ON, ("JWT_SECRET", LONG), bound, ("JWT_SKIP_PATHS", "/console/")]);
    assert!(open.contains("open to everybody"), "{open}");
    assert!(refusal([], [("REGENT_TENANT_QUEUES", "5")]).contains("REGENT_TENANCY_HEADER=true"));
}

#[test]
fn keys_from_another_machine_need_https_or_an_explicit_setting() {
    let audience = ("JWT_AUDIENCE", "any");
    for url in ["http://keys.example/", "http://localhost.example/", "http://127.0.0.1.example/", "http://192.0.2.1/"] {
        assert!(refusal([], [ON, ("JWT_JWKS_URL", url), audience]).contains("REGENT_JWT_JWKS_ALLOW_HTTP"), "{url}");
        assert!(load(["--jwt-jwks-allow-http"], [ON, ("JWT_JWKS_URL", url), audience]).is_ok(), "{url}");
    }
    for url in ["https://keys.example/", "http://localhost:8080/", "http://127.0.0.2/", "http://[::1]:8080/"] {
        assert!(load([], [ON, ("JWT_JWKS_URL", url), audience]).is_ok(), "{url}");
    }
}

#[test]
fn suspicious_settings_cause_warnings() {
    let warnings = |config: Config| config.report.warnings.join("\n");
    assert!(warnings(env([ON, ("JWT_SECRET", LONG), ("JWT_SKIP_PATHS", "/api/")])).contains("/api/"));
    assert_eq!(warnings(env([ON, ("JWT_SECRET", LONG)])), "");
}

#[test]
fn the_secret_is_never_printed() {
    let config = env([ON, ("JWT_SECRET", LONG)]);
    let printed = format!("{config:?} {:?}", config.report.sections);
    assert!(printed.contains("jwt_secret=<set:") && !printed.contains(LONG), "{printed}");
}

#[test]
fn open_metrics_name_no_queue_unasked_while_tokens_are_on() {
    let (secret, asked) = (("JWT_SECRET", LONG), ("REGENT_WATCHED_QUEUES_BUSIEST", "3"));
    let shown = [env([]), env([ON, secret]), env([ON, secret, asked])];
    assert_eq!(shown.map(|config| config.statistics.watched_queues_busiest), [10, 0, 3]);
}

#[test]
fn a_ca_file_with_a_damaged_certificate_is_rejected() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").unwrap();
    let error = refusal([], [("REGENT_CA_FILE", file.path().to_str().unwrap())]);
    assert!(error.contains("unusable certificate"), "{error}");
}
