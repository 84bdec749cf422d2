//! Extractors for the tenant and the token of a request.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;

use crate::broker::reports::inspect::QueueFilter;
use crate::http::access::Access;
use crate::http::authentication::RequestIdentity;
use crate::http::authentication::permissions::{Action, Permissions};
use crate::http::authentication::token::Token;
use crate::http::error::{ApiError, ApiResult, Forbidden};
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

    /// Whether the token's roles fall short of this access level, so that its permissions decide.
    pub fn is_restricted(&self, access: Access) -> bool {
        self.0.as_ref().is_some_and(|token| !token.roles.allow(access))
    }

    /// Returns the token's permissions, if it has any.
    pub fn permissions(&self) -> Option<&Permissions> {
        self.0.as_ref().map(|token| &token.permissions).filter(|permissions| !permissions.is_empty())
    }

    /// Fails unless a role or a permission allows the action on this queue.
    pub fn require(&self, action: Action<'_>, queue: &str) -> ApiResult<()> {
        let access = if action == Action::Push { Access::WriteOnly } else { Access::ReadWrite };
        if !self.is_restricted(access) || self.permissions().is_some_and(|held| held.allow(action, queue)) {
            return Ok(());
        }
        Err(ApiError::missing(&action.permission(queue)))
    }

    /// Returns the error for a request that only a role with this access allows.
    pub fn lacks_role(&self, access: Access) -> ApiError {
        if self.permissions().is_some() {
            ApiError::missing(access.role())
        } else {
            ApiError::Forbidden(Forbidden::Role)
        }
    }

    /// Returns the time until the token expires, or `Duration::MAX` if it never does or there is no token.
    pub fn time_left(&self) -> Duration {
        self.0.as_ref().map_or(Duration::MAX, |token| token.time_left())
    }
}

impl From<Arc<Token>> for Credential {
    fn from(token: Arc<Token>) -> Credential {
        Credential(Some(token))
    }
}

impl<S: Sync> FromRequestParts<S> for Credential {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Credential, Infallible> {
        Ok(Credential(parts.extensions.get::<RequestIdentity>().and_then(|identity| identity.token.clone())))
    }
}
