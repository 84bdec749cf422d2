//! Extractors for the tenant and the token of a request.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;

use crate::broker::reports::inspect::QueueFilter;
use crate::http::access::Access;
use crate::http::authentication::RequestIdentity;
use crate::http::authentication::token::Token;
use crate::ids::{QueueName, TenantId};

/// The tenant on whose behalf a request runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Caller {
    pub tenant: TenantId,
}

impl Caller {
    /// Returns a filter that matches all queues of the caller's tenant.
    pub fn everything(self) -> QueueFilter {
        QueueFilter { tenant: self.tenant, ..QueueFilter::default() }
    }

    /// Qualifies a queue name with the caller's tenant.
    pub fn queue(self, name: &str) -> QueueName<&str> {
        QueueName { tenant: self.tenant, name }
    }
}

impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Caller, Infallible> {
        Ok(Caller {
            tenant: parts.extensions.get::<RequestIdentity>().map(|identity| identity.tenant).unwrap_or_default(),
        })
    }
}

/// The verified token of a request, if it required one.
#[derive(Clone, Debug, Default)]
pub struct Credential(Option<Arc<Token>>);

impl Credential {
    /// Returns the token's `sub` claim, which identifies the client.
    pub fn sub(&self) -> Option<&str> {
        self.0.as_ref()?.sub.as_deref()
    }

    /// Whether the token's roles allow this access level. Always true if no token was required.
    pub fn has_level(&self, access: Access) -> bool {
        self.0.as_ref().is_none_or(|token| token.roles.allow(access))
    }

    /// Returns the time until the token expires, or `Duration::MAX` if it never does or there is no token.
    pub fn time_left(&self) -> Duration {
        self.0.as_ref().map_or(Duration::MAX, |token| token.time_left())
    }
}

impl<S: Sync> FromRequestParts<S> for Credential {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Credential, Infallible> {
        Ok(Credential(parts.extensions.get::<RequestIdentity>().and_then(|identity| identity.token.clone())))
    }
}
