//! `GET /openapi.json`: the built routes of [`crate::http::routes`] as an OpenAPI 3.1 document.

use std::sync::LazyLock;

use axum::Json;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use utoipa::openapi::content::ContentBuilder;
use utoipa::openapi::extensions::ExtensionsBuilder;
use utoipa::openapi::path::{HttpMethod, Operation, OperationBuilder, ParameterBuilder, ParameterIn};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::response::ResponseBuilder;
use utoipa::openapi::schema::{ObjectBuilder, Schema, Type};
use utoipa::openapi::{Info, OpenApi, OpenApiBuilder, PathItem, PathsBuilder, RefOr, Required};

use crate::http::routes::{self, AWAY, Access, Answer, Method, Route, route};

/// Its routes.
pub const ROUTES: &[Route] = &[route!(get "/openapi.json" Public Cell "Get this OpenAPI document" => document)];

static DOCUMENT: LazyLock<OpenApi> = LazyLock::new(describe);

/// Serves the document.
pub async fn document() -> Response {
    Json(&*DOCUMENT).into_response()
}

/// The document. A `{*rest}` of a path is written `{rest}`: OpenAPI has no other spelling for it.
pub fn describe() -> OpenApi {
    let paths = routes::all().filter(|route| !route.is_page).fold(PathsBuilder::new(), |paths, route| {
        paths.path(route.path.replace("{*", "{"), PathItem::new(http_method(route.method), operation(route)))
    });
    let mut info = Info::new("Regent", env!("CARGO_PKG_VERSION"));
    info.description = Some("A message broker on PostgreSQL that speaks the Queen MQ 1.x HTTP protocol.".into());
    OpenApiBuilder::new().info(info).paths(paths).build()
}

const DONE: Answer = Answer::new("2XX", "Success");
const REFUSED: Answer =
    Answer::new("4XX", "The request was rejected and nothing was changed. `error` gives the reason");

fn operation(route: &Route) -> Operation {
    let extensions = ExtensionsBuilder::new()
        .add("x-access", json!(route.access.name()))
        .add("x-audited", json!(route.is_audited()))
        .add("x-scope", json!(route.scope.name()))
        .build();
    let mut operation = OperationBuilder::new()
        .operation_id(Some(operation_id(route)))
        .tag(tag(route.path))
        .summary(Some(route.summary))
        .extensions(Some(extensions));
    for name in path_parameters(route.path) {
        let text = ObjectBuilder::new().schema_type(Type::String);
        let parameter = ParameterBuilder::new().name(name).parameter_in(ParameterIn::Path).required(Required::True);
        operation = operation.parameter(parameter.schema(Some(text)));
    }
    for parameter in route.query.iter().copied().flatten() {
        let described = ParameterBuilder::new()
            .name(parameter.name)
            .parameter_in(ParameterIn::Query)
            .required(Required::False)
            .description(Some(parameter.about))
            .schema(Some(parameter.kind.schema()));
        operation = operation.parameter(described);
    }
    if let Some((shape, required)) = route.body {
        let content = ContentBuilder::new().schema(schema(shape())).build();
        let required = if required { Required::True } else { Required::False };
        let body = RequestBodyBuilder::new().content("application/json", content).required(Some(required));
        operation = operation.request_body(Some(body.build()));
    }
    for answer in answers_of(route) {
        let mut response = ResponseBuilder::new().description(answer.meaning);
        if let Some(shape) = answer.shape {
            response = response.content("application/json", ContentBuilder::new().schema(schema(shape())).build());
        }
        operation = operation.response(answer.status, response);
    }
    operation.build()
}

/// What the document calls a schema; `None` only if it is none, which a test excludes.
fn schema(value: Value) -> Option<RefOr<Schema>> {
    serde_json::from_value(value).ok()
}

fn answers_of(route: &Route) -> &'static [Answer] {
    match (route.answers, route.access) {
        ([], Access::Public) => &[DONE, REFUSED],
        ([], _) => &[DONE, REFUSED, AWAY],
        (stated, _) => stated,
    }
}

/// The method and the literal segments: unique, because no two routes differ by a parameter alone.
fn operation_id(route: &Route) -> String {
    let words = route.path.split(['/', '.', '-', '{', '}', '*']).filter(|word| !word.is_empty());
    let words = words.filter(|word| *word != "api");
    words.fold(route.method.name().to_lowercase(), |id, word| {
        let (first, rest) = word.split_at(1);
        id + &first.to_uppercase() + rest
    })
}

/// The first literal segment after the version.
fn tag(path: &str) -> &str {
    path.split('/').find(|word| !["", "api", "v1"].contains(word)).unwrap_or_default()
}

fn path_parameters(path: &str) -> impl Iterator<Item = &str> {
    path.split('/')
        .filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'))
        .map(|n| n.trim_start_matches('*'))
}

fn http_method(method: Method) -> HttpMethod {
    match method {
        Method::Get => HttpMethod::Get,
        Method::Post => HttpMethod::Post,
        Method::Put => HttpMethod::Put,
        Method::Delete => HttpMethod::Delete,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn operation_ids_are_unique() {
        let described = || routes::all().filter(|route| !route.is_page);
        let ids: BTreeSet<String> = described().map(operation_id).collect();
        assert_eq!(ids.len(), described().count());
        assert!(ids.contains("getV1PopQueueQueuePartitionPartition"), "{ids:?}");
    }

    #[test]
    fn every_shape_is_a_schema() {
        let bodies = routes::all().filter_map(|route| Some((route.path, route.body?.0)));
        let answers =
            routes::all().flat_map(|route| route.answers.iter().filter_map(|answer| Some((route.path, answer.shape?))));
        for (path, shape) in bodies.chain(answers) {
            assert!(schema(shape()).is_some(), "{path}");
        }
    }
}
