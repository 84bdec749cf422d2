//! Converts route declarations to the OpenAPI 3.1 document that `GET /openapi.json` serves.

mod components;

use serde_json::{Map, Value, json};

use crate::http::access::Permit;
use crate::http::error::ERROR;
use crate::http::routes::{ResponseSpec, Route};
use crate::http::schema::{INTEGER, Name, Schema, TEXT};
use components::Components;

const INTRODUCTION: &str = "A message broker on PostgreSQL that speaks the Queen MQ 1.x HTTP protocol. \
    Later versions can add fields to any response. \
    If the broker separates tenants and the token does not name one, send the tenant's UUID in the `x-queen-tenant` header.";

const TOKENS: &str = "Required if authentication is enabled. `x-access` gives the role that a route needs. \
    A token without that role can use a route that has `x-permissions`, if it has those permissions for the request's queues and groups: \
    `push:QUEUE`, `consume:QUEUE/GROUP` or `manage:QUEUE`. Each name can end in `*`, and `consume:QUEUE` means the default group. \
    Permissions stand in the same claims as roles. A refusal has the code `missing_permission`, and `permission` names what is missing.";

/// The error responses that any route can return, each with its name under `components/responses` in OpenAPI.
const ERRORS: [(&str, ResponseSpec); 8] = [
    (
        "BadRequest",
        ResponseSpec::new("400", "The request is invalid and nothing was changed. `error` gives the reason"),
    ),
    ("Unauthorized", ResponseSpec::new("401", "The token is missing or invalid")),
    (
        "Forbidden",
        ResponseSpec::new(
            "403",
            "The token's role or permissions, the tenant's quota or the request's origin do not allow the request",
        ),
    ),
    ("TooLarge", ResponseSpec::new("413", "The body is larger than the route accepts").of(TEXT).typed("text/plain")),
    (
        "Moved",
        ResponseSpec::new(
            "421",
            "The tenant has moved to another cell. Send the request there. Some acks of a batch may have taken effect",
        ),
    ),
    (
        "TooManyRequests",
        ResponseSpec::new(
            "429",
            "The broker is overloaded, a rate limit was reached, the tenant is being moved, or the body did not arrive in time. Retry after `Retry-After` seconds. An erasure, or a batch of acks during a move, may have taken effect in part",
        ),
    ),
    (
        "Failed",
        ResponseSpec::new(
            "500",
            "The database rejected the operation, stored data is unreadable, or the broker has no usable key to verify the token",
        ),
    ),
    (
        "Unavailable",
        ResponseSpec::new(
            "503",
            "The database is unavailable, or the broker is starting or stopping. Retry after `Retry-After` seconds",
        ),
    ),
];

/// Builds the OpenAPI document. A wildcard `{*rest}` in a path becomes `{rest}`, because OpenAPI has no wildcards.
pub fn describe(routes: impl Iterator<Item = &'static Route>) -> Value {
    let (mut schemas, mut paths, mut responses) = (Components::default(), json!({}), Map::new());
    for route in routes.filter(|route| !route.is_page) {
        paths[route.path.replace("{*", "{")][route.method.into_str().to_lowercase()] = operation(route, &mut schemas);
    }
    for (name, error) in ERRORS {
        responses.insert(name.to_owned(), response(error, ERROR, &mut schemas));
    }
    let token = json!({"type": "http", "scheme": "bearer", "bearerFormat": "JWT",
                       "description": TOKENS});
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Regent", "description": INTRODUCTION, "version": env!("CARGO_PKG_VERSION")},
        "paths": paths,
        "components": {"schemas": schemas.0, "responses": responses, "securitySchemes": {"token": token}},
    })
}

fn operation(route: &Route, schemas: &mut Components) -> Value {
    let mut operation = json!({
        "tags": [tag(route.path)],
        "summary": route.summary,
        "operationId": operation_id(route),
        "parameters": parameters(route, schemas),
        "responses": responses(route, schemas),
        "security": [{}, {"token": []}],
        "x-access": route.access.into_str(),
        "x-audited": route.is_audited(),
        "x-scope": route.scope.into_str(),
    });
    if let Some(permit) = Permit::of(route.method.into_str(), route.path) {
        operation["x-permissions"] = json!(permit.actions());
    }
    if let Some((schema, required)) = route.body {
        let content = json!({"application/json": {"schema": schemas.convert(schema)}});
        operation["requestBody"] = json!({"required": required, "content": content});
    }
    operation
}

/// Builds the `operationId` from the method and path. It must stay stable, as generated clients name methods after it.
fn operation_id(route: &Route) -> String {
    let words = route.path.split(['/', '.', '-', '{', '}', '*']).filter(|word| !["", "api"].contains(word));
    words.fold(route.method.into_str().to_lowercase(), |id, word| {
        let (first, rest) = word.split_at(1);
        id + &first.to_uppercase() + rest
    })
}

fn parameters(route: &Route, schemas: &mut Components) -> Vec<Value> {
    let segments = route.path.split('/').filter_map(|segment| segment.strip_circumfix('{', '}'));
    let in_path = segments.map(|name| name.trim_start_matches('*')).map(|name| {
        json!({"name": name, "in": "path", "required": true, "description": path_parameter(route.path, name),
               "schema": {"type": "string", "minLength": 1}})
    });
    let in_query = route.query.iter().copied().flatten().map(|parameter| {
        json!({"name": parameter.name, "in": "query", "required": parameter.is_required, "description": parameter.about,
               "schema": schemas.convert(parameter.kind.schema())})
    });
    in_path.chain(in_query).collect()
}

fn path_parameter(path: &str, name: &str) -> &'static str {
    match name {
        "queue" => "Queue name",
        "partition" if path.contains("{queue}") => "Partition name",
        "partition" => "Partition id, as returned by a pop",
        "transaction" => "Transaction id of the message",
        "group" => "Consumer group",
        "lease" => "Lease id, as returned by a pop",
        "ns" => "Namespace of the key",
        "key" => "Key. It can contain slashes",
        "timer" => "Key of the timer. It can contain slashes",
        "tenant" => "UUID of the tenant",
        "import" => "Id of the import",
        "query" => "Name of the stream query",
        "job" => "Id of the job",
        "spool" => "Id of the spool",
        "id" => "Id of the dead letter",
        "name" => "Trace name",
        _ => "",
    }
}

fn responses(route: &Route, schemas: &mut Components) -> Map<String, Value> {
    let mut responses = Map::new();
    let error_body = route.error_body.unwrap_or(ERROR);
    for (name, error) in ERRORS {
        let is_shared = route.error_body.is_none() || matches!(error.status, "401" | "413" | "421");
        let described = if is_shared {
            json!({"$ref": format!("#/components/responses/{name}")})
        } else {
            response(error, error_body, schemas)
        };
        responses.insert(error.status.to_owned(), described);
    }
    let success = route.success.map(|body| ResponseSpec::new("200", about(body)).of(body));
    for answer in success.iter().chain(route.responses) {
        let mut described = response(*answer, error_body, schemas);
        if answer.status == "413" {
            // A 413 can also be plain text, because the broker-wide body limit is checked before the route's.
            described["content"]["text/plain"] = json!({"schema": schemas.convert(TEXT)});
        }
        responses.insert(answer.status.to_owned(), described);
    }
    responses.sort_keys();
    responses
}

/// Builds an OpenAPI response object. A 4xx or 5xx response without a schema of its own uses `error_body`.
fn response(answer: ResponseSpec, error_body: Schema, schemas: &mut Components) -> Value {
    let mut response = json!({"description": answer.meaning});
    if matches!(answer.status, "429" | "503") {
        let header = json!({"description": "Seconds to wait before a retry", "schema": schemas.convert(INTEGER)});
        response["headers"]["Retry-After"] = header;
    }
    if let Some(body) = answer.body.or(answer.status.starts_with(['4', '5']).then_some(error_body)) {
        response["content"][answer.content_type]["schema"] = schemas.convert(body);
    }
    response
}

/// Returns the OpenAPI tag of a route, which is the first path segment other than `api` and `v1`.
fn tag(path: &str) -> &str {
    path.split('/').find(|word| !["", "api", "v1"].contains(word)).unwrap_or_default()
}

/// Returns the description of a 200 response. It is the description of the body's schema if that schema is named, and
/// "Success" otherwise.
fn about(body: Schema) -> &'static str {
    match body {
        Schema::Object(Name(_, about), _) | Schema::Union(Name(_, about), ..) => about.trim(),
        _ => "Success",
    }
}
