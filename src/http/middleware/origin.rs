//! Rejects requests from web pages, unless the broker served the page or the operator has allowed its host.
//!
//! A broker on localhost often has no authentication, so any page could call it through the user's browser. Browsers
//! identify the calling page with `Sec-Fetch-Site` and `Origin`. Other clients send neither and are unaffected. With
//! DNS rebinding, a foreign page looks same-origin but still sends its own host name. Loopback connections therefore
//! accept only host names that an outsider cannot register.
//!
//! `tower_http::csrf` has the same rules but allows every GET, and a pop is a GET that changes state.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::{HeaderName, Method, StatusCode, header};
use axum::response::Response;

use crate::http::error::{count, envelope};
use crate::http::paths::path_template;
use crate::http::table;

static SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Decides which web pages may call the broker and which `Host` names it accepts, against CSRF and DNS rebinding.
#[derive(Clone, Debug)]
pub struct Origins {
    /// Whether the client is on this machine.
    pub over_loopback: bool,
    /// Host names that are accepted in the `Host` header, and whose web pages may call the broker.
    pub allowed: Arc<[String]>,
}

impl Origins {
    /// Returns a 403 if the request comes from a web page or uses a host name that is not allowed.
    pub fn refuse(&self, request: &Request) -> Option<Response> {
        self.objection(request).map(|why| forbidden(&why))
    }

    /// Returns the reason why [`Origins::refuse`] refuses the request.
    pub fn objection(&self, request: &Request) -> Option<String> {
        let host = text(request, &header::HOST).unwrap_or_default();
        if self.over_loopback && !self.is_trusted_host(name_of(&host)) && !is_probe(request) {
            return Some(format!("unknown host {host:?}: add it to --allowed-hosts (REGENT_ALLOWED_HOSTS)"));
        }
        let origin = text(request, &header::ORIGIN);
        // The origin is "null" for a page that has no URL of its own.
        let page = origin.as_deref().map(|origin| origin.split_once("://").map_or(origin, |(_, address)| address));
        let is_own = match text(request, &SEC_FETCH_SITE).as_deref() {
            Some("same-origin" | "none") => true,
            Some(_) => follows_link(request),
            None => page.is_none_or(|page| page == host),
        };
        if is_own || page.is_some_and(|page| self.allows(name_of(page))) {
            return None;
        }
        Some(
            "cross-site request refused: add the calling page's host to --allowed-hosts (REGENT_ALLOWED_HOSTS)"
                .to_owned(),
        )
    }

    fn allows(&self, name: &str) -> bool {
        self.allowed.iter().any(|allowed| allowed.eq_ignore_ascii_case(name))
    }

    /// Whether a host name is safe from DNS rebinding: an IP address, a name without a dot, a reserved domain or an
    /// allowed host.
    fn is_trusted_host(&self, name: &str) -> bool {
        let is_reserved = |name: &str| [".localhost", ".internal"].iter().any(|end| name.ends_with(end));
        !name.contains(['.', ':']) || name.parse::<IpAddr>().is_ok() || is_reserved(name) || self.allows(name)
    }
}

fn text<'a>(request: &'a Request, header: &HeaderName) -> Option<Cow<'a, str>> {
    let value = request.headers().get(header)?;
    Some(value.to_str().map_or_else(|_| String::from_utf8_lossy(value.as_bytes()), Cow::Borrowed))
}

/// Strips the port: `localhost:6632` becomes `localhost`, and `[::1]:6632` becomes `::1`.
fn name_of(authority: &str) -> &str {
    let name = match authority.strip_prefix('[') {
        Some(address) => address.split(']').next(),
        None => authority.split(':').next(),
    };
    name.unwrap_or_default()
}

/// Whether the request is a health probe, which may use any host name.
fn is_probe(request: &Request) -> bool {
    matches!(request.uri().path(), "/health" | "/status" | "/livez" | "/readyz")
}

/// Whether the user followed a link from another site to a route that changes nothing.
fn follows_link(request: &Request) -> bool {
    let has_header =
        |header: &str, expected: &str| request.headers().get(header).is_some_and(|value| value == expected);
    let route = path_template(request);
    request.method() == Method::GET
        && has_header("sec-fetch-mode", "navigate")
        && has_header("sec-fetch-dest", "document")
        && route.is_some_and(|path| !table::is_pop(path))
}

fn forbidden(why: &str) -> Response {
    count("forbidden");
    envelope(StatusCode::FORBIDDEN, why)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    fn is_served(over_loopback: bool, headers: &[(&str, &str)]) -> bool {
        let origins = Origins { over_loopback, allowed: ["queue.example".to_owned()].into() };
        let mut request = Request::builder().uri("/api/v1/pop/queue/q");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        origins.refuse(&request.body(Body::empty()).unwrap()).is_none()
    }

    #[test]
    fn over_loopback_only_names_that_nobody_outside_can_own_are_served() {
        for host in
            ["localhost:6632", "127.0.0.1:6632", "[::1]:6632", "[::1]", "regent", "a.localhost", "Queue.Example:80"]
        {
            assert!(is_served(true, &[("host", host)]), "{host}");
        }
        assert!(is_served(true, &[]), "HTTP/1.0");
        assert!(is_served(true, &[("host", "host.docker.internal:6632")]));
        for host in ["evil.example:6632", "127.0.0.1.evil.example", "localhost.evil.example", "evil.example."] {
            assert!(!is_served(true, &[("host", host)]), "{host}");
            assert!(is_served(false, &[("host", host)]), "{host}");
        }
    }

    #[test]
    fn pages_of_other_sites_are_refused_and_everybody_else_is_served() {
        let asks = |headers: &[(&str, &str)]| is_served(true, &[&[("host", "127.0.0.1:6632")], headers].concat());
        let here = ("origin", "http://127.0.0.1:6632");
        let evil = ("origin", "https://evil.example");
        assert!(asks(&[]));
        for site in ["same-origin", "none"] {
            assert!(asks(&[("sec-fetch-site", site)]), "{site}");
            // `Origin` may differ from `Host` when a proxy has replaced the `Host` header with its own name.
            assert!(asks(&[("sec-fetch-site", site), ("origin", "https://console.example")]), "{site}");
        }
        for site in ["cross-site", "same-site", "?"] {
            assert!(!asks(&[("sec-fetch-site", site)]), "{site}");
            assert!(!asks(&[("sec-fetch-site", site), evil]), "{site}");
            assert!(asks(&[("sec-fetch-site", site), ("origin", "https://queue.example:8443")]), "{site}");
        }
        // These cases have no Sec-Fetch-Site, as with old browsers or plain HTTP from another machine.
        assert!(asks(&[here]));
        for origin in ["https://evil.example", "null", "http://127.0.0.1:3000", "http://127.0.0.1:6632.evil.example"] {
            assert!(!asks(&[("origin", origin)]), "{origin}");
        }
    }
}
