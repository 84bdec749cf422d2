//! Decides which buttons, links and payloads the console shows to a user. This affects only rendering, because the
//! authentication middleware authorizes each request separately.

use std::sync::Arc;

use axum::http::request::Parts;
use maud::{Html, html};

use crate::http::access::{AccessRule, Scope};
use crate::http::authentication::RequestIdentity;
use crate::http::authentication::session;
use crate::http::authentication::token::{Binding, Roles};
use crate::http::request::payloads::SeesPayloads;
use crate::http::state::AppState;
use crate::ids::TenantId;

/// The permissions of the user who is viewing a console page.
#[derive(Clone, Debug)]
pub struct Rights {
    asker: RequestIdentity,
    roles: Roles,
    rules: Arc<[AccessRule]>,
    has_signed_in: bool,
    /// Whether the visitor may see application data, such as payloads and error texts.
    pub sees_payloads: bool,
    /// Whether the visitor may see broker-wide statistics, which reveal the activity of other tenants.
    pub sees_cell: bool,
}

impl Rights {
    pub fn of(parts: &Parts, state: &AppState) -> Rights {
        let asker = parts.extensions.get::<RequestIdentity>().cloned().unwrap_or_default();
        // A request without a token reaches this code only if no token is required, so give it the admin role.
        let roles = asker.token.as_ref().map_or(Roles { admin: true, ..Roles::default() }, |token| token.roles);
        let binding = asker.token.as_ref().and_then(|token| token.binding);
        Rights {
            roles,
            rules: state.access_rules.clone(),
            has_signed_in: session::cookie(&parts.headers, session::TOKEN).is_some(),
            sees_payloads: SeesPayloads::of(parts, state).0,
            sees_cell: binding.map_or(asker.tenant == TenantId::DEFAULT, |binding| binding == Binding::All),
            asker,
        }
    }

    /// Whether the visitor may use the route at `address`, which is relative to `/console/`.
    pub fn may(&self, address: &str) -> bool {
        let mut rules = self.rules.iter().filter(|rule| rule.serves_console_address(address));
        rules.any(|rule| self.roles.allow(rule.access) && (rule.scope == Scope::Tenant || self.sees_cell))
    }

    /// Calls `shown` to render a payload or other application data, or renders a notice if the user may not see it.
    pub fn payload(&self, shown: impl FnOnce() -> Html) -> Html {
        if self.sees_payloads {
            shown()
        } else {
            html! { i { "your role cannot view this content" } }
        }
    }

    /// Renders an error text, which may quote a payload.
    pub fn error(&self, text: &str) -> Html {
        self.payload(|| html! { code { (text) } })
    }

    /// Renders the visitor's name, roles and tenant, and the sign-out button.
    pub fn badge(&self) -> Html {
        let (Some(token), tenant) = (&self.asker.token, self.asker.tenant) else { return html! {} };
        html! {
            form.who method="post" action="../auth/logout" data-leaves {
                b.cut { (token.sub.as_deref().unwrap_or("Signed in")) }
                span { (token.roles.names().join(", ")) }
                @if tenant != TenantId::DEFAULT { span.cut title={ "Tenant " (tenant.0) } { (tenant.0) } }
                @if self.has_signed_in { button.plain { "Sign out" } }
            }
        }
    }
}
