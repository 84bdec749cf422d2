//! `regent token`: signs a token with the broker's shared secret. It contacts no broker.

use chrono::{DateTime, TimeDelta, Utc};
use clap::{Args, ValueEnum};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::output::{CliResult, Failure, Out, note};
use super::{validate, values};
use crate::config::{AuthenticationConfig, Environment, token_settings};
use crate::http::authentication::permissions::{PERMISSIONS_MAX, Permission};

pub const HELP: &str = "\
The command reads the broker's variables: REGENT_JWT_SECRET, and the algorithm, issuer, audience,
claims and role names if they are set. With REGENT_JWT_TENANT_CLAIM, pass --tenant or --all-tenants.
A token cannot be revoked, except by changing the secret.

Each name in a permission can end in *. Within a name, write %2F for a slash, %2A for a star,
%20 for a space and %25 for a percent sign.

Examples:
  export REGENT_TOKEN=$(regent token --role admin)
  regent token --role read-write --subject billing-worker --expires-in 90d
  regent token --subject mail --allow consume:orders/mail --allow 'manage:mail.*'";

/// Keeps an encoded token well below the broker's limit on request headers.
const PERMISSION_BYTES_MAX: usize = 32 << 10;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Role {
    Admin,
    ReadWrite,
    ReadOnly,
    WriteOnly,
}

#[derive(Debug, Args)]
pub struct Token {
    /// What the token allows on all queues
    #[arg(long, value_name = "ROLE", ignore_case = true, required_unless_present = "allow")]
    role: Option<Role>,
    /// What the token allows on some queues: push:QUEUE, consume:QUEUE/GROUP, consume:QUEUE for the default group, or
    /// manage:QUEUE. Can be repeated
    #[arg(long, value_name = "PERMISSION")]
    allow: Vec<Permission>,
    /// Who uses the token. The broker stores this name with pushed messages and in the audit trail
    #[arg(long, value_name = "NAME")]
    subject: Option<String>,
    /// How long the token is valid, such as 15m or 90d
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = values::seconds)]
    expires_in: u64,
    /// Allow access to every tenant and to the administration of the brokers
    #[arg(long)]
    all_tenants: bool,
}

fn usage(text: &str) -> Failure {
    Failure::Usage(text.to_owned())
}

impl Token {
    pub fn run(self, tenant: Option<Uuid>, out: &mut Out) -> CliResult {
        let (settings, warnings) =
            token_settings(&Environment::of_process()).map_err(|error| Failure::Failed(error.to_string()))?;
        warnings.iter().for_each(|warning| note(warning));
        let now = Utc::now();
        let expires_at = self.expiry(now)?;
        let mut claims = Map::new();
        let times = [("iat", now), ("exp", expires_at)].map(|(name, at)| (name, at.timestamp().into()));
        for (name, value) in self.claims(&settings, tenant)?.into_iter().chain(times) {
            if claims.insert(name.to_owned(), value).is_some() {
                return Err(Failure::Failed(format!("The settings give the claim {name} two meanings.")));
            }
        }
        let token = sign(&claims, &settings)?;
        let expires_at = expires_at.to_rfc3339_opts(chrono::SecondsFormat::Secs, true);
        out.print_result(&json!({ "token": token, "expiresAt": expires_at }), |out| out.line(&token))
    }

    fn expiry(&self, now: DateTime<Utc>) -> CliResult<DateTime<Utc>> {
        if self.expires_in == 0 {
            return Err(usage("--expires-in must be at least 1s, because every token expires."));
        }
        let length = i64::try_from(self.expires_in).ok().and_then(TimeDelta::try_seconds);
        length.and_then(|length| now.checked_add_signed(length)).ok_or_else(|| usage("--expires-in is too long."))
    }

    /// Returns the claim that holds the role and the permissions.
    fn rights<'s>(&self, settings: &'s AuthenticationConfig) -> CliResult<(&'s str, Value)> {
        let name_of = |role: Role| match role {
            Role::Admin => settings.jwt_role_admin.clone(),
            Role::ReadWrite => settings.jwt_role_read_write.clone(),
            Role::ReadOnly => settings.jwt_role_read_only.clone(),
            Role::WriteOnly => settings.jwt_role_write_only.clone(),
        };
        if self.allow.is_empty() {
            return Ok((settings.jwt_roles_claim.as_str(), json!(self.role.map(name_of))));
        }
        if matches!(self.role, Some(Role::Admin | Role::ReadWrite)) {
            return Err(usage("This role already allows all that --allow can, so omit --role to limit the token."));
        }
        let mut rights: Vec<String> = self.allow.iter().map(ToString::to_string).collect();
        let bytes: usize = rights.iter().map(String::len).sum();
        if rights.len() > PERMISSIONS_MAX || bytes > PERMISSION_BYTES_MAX {
            return Err(usage(&format!(
                "A token can have at most {PERMISSIONS_MAX} permissions, with {PERMISSION_BYTES_MAX} bytes in all. \
                 End a name in * to cover several queues."
            )));
        }
        if let Some(name) = Role::value_variants().iter().copied().map(name_of).find(|name| rights.contains(name)) {
            return Err(Failure::Failed(format!("The settings make {name} the name of a role, which allows more.")));
        }
        rights.extend(self.role.map(name_of));
        Ok((settings.jwt_roles_array_claim.as_str(), rights.into()))
    }

    fn claims<'s>(&self, settings: &'s AuthenticationConfig, tenant: Option<Uuid>) -> CliResult<Vec<(&'s str, Value)>> {
        let mut claims = vec![self.rights(settings)?];
        if let Some(subject) = &self.subject {
            validate::name("--subject", subject)?;
        }
        for (name, text) in
            [("sub", self.subject.as_deref()), ("iss", settings.jwt_issuer.as_deref()), ("aud", settings.audience())]
        {
            claims.extend(text.map(|text| (name, text.into())));
        }
        match (settings.jwt_tenant_claim.as_deref(), tenant, self.all_tenants) {
            (None, None, false) => {}
            (None, ..) => return Err(usage("REGENT_JWT_TENANT_CLAIM is not set, so a token cannot name a tenant.")),
            (Some(claim), Some(tenant), false) => claims.push((claim, tenant.to_string().into())),
            (Some(claim), None, true) => claims.push((claim, "*".into())),
            (Some(_), ..) => {
                return Err(usage("REGENT_JWT_TENANT_CLAIM is set, so pass either --tenant or --all-tenants."));
            }
        }
        Ok(claims)
    }
}

fn sign(claims: &Map<String, Value>, settings: &AuthenticationConfig) -> CliResult<String> {
    let algorithm = match settings.jwt_algorithm.as_deref() {
        None | Some("HS256" | "auto") => Algorithm::HS256,
        Some("HS384") => Algorithm::HS384,
        Some("HS512") => Algorithm::HS512,
        Some(other) => {
            let why =
                format!("REGENT_JWT_ALGORITHM is {other}, but this command signs only with HS256, HS384 or HS512.");
            return Err(Failure::Failed(why));
        }
    };
    let secret = settings.jwt_secret.as_ref();
    let secret = secret.ok_or_else(|| Failure::Failed("Set REGENT_JWT_SECRET to the broker's secret.".to_owned()))?;
    EncodingKey::from_secret(secret.expose().as_bytes())
        .and_then(|key| jsonwebtoken::encode(&Header::new(algorithm), claims, &key))
        .map_err(|error| Failure::Failed(format!("Cannot sign the token: {error}")))
}
