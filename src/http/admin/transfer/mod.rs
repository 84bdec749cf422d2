//! Routes that export and import data, and that copy a tenant to another cell. See `docs/reference/protocol/transfer.md`.

pub mod copies;
pub mod files;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::stream;
use uuid::Uuid;

use crate::broker::concurrency::memory::Held;
use crate::broker::transfer::Part;
use crate::broker::transfer::export::Lines;
use crate::http::error::{ApiError, ApiResult};
use crate::http::request::body::MessageBody;
use crate::http::request::extract::Query;
use crate::http::routes::ResponseSpec;
use crate::http::routes::parameters::{Kind, Parameter};
use crate::http::schema::models::models;
use crate::http::schema::{ANY, Schema, TEXT, one_of};
use crate::http::state::AppState;

const LINES: ResponseSpec = ResponseSpec::new(
    "200",
    "Records as JSON Lines. The last line has the type `end`, or `error` if the stream has failed",
)
.of(RECORDS)
.typed("application/x-ndjson");
const RECORDS: Schema = one_of(
    "ExportLine",
    "One line of a body in JSON Lines. Its field `type` decides the other fields.",
    &[Schema::Map(&ANY)],
);
const PART_BODY: Schema = one_of("ChunkPart", "A part of a chunk of lines, in base64.", &[TEXT]);

const UPLOAD: Parameter = Parameter::new(
    "upload",
    Kind::Text,
    "The checksum of a chunk that is sent in parts, in hexadecimal; the parts replace the body",
);
const PART: &[Parameter] =
    &[UPLOAD.required(), Parameter::new("number", Kind::Count, "The position of the part, from 0").required()];

models! {
    Serialize, "camelCase";

    /// A part has been stored.
    struct StoredPart {
        /// Its size.
        bytes: usize,
    }
}

fn streamed(mut lines: Lines) -> Response {
    let pieces =
        stream::poll_fn(move |task| lines.poll_recv(task).map(|piece| piece.map(Ok::<_, std::convert::Infallible>)));
    ([("content-type", "application/x-ndjson"), ("x-accel-buffering", "no")], Body::from_stream(pieces)).into_response()
}

fn uuid_of(field: &str, text: Option<&str>) -> ApiResult<Uuid> {
    text.and_then(|text| Uuid::try_parse(text).ok())
        .ok_or_else(|| ApiError::BadRequest(format!("{field} must be a UUID")))
}

fn checksum_of(field: &str, text: Option<&str>) -> ApiResult<u64> {
    let checksum = text.and_then(|text| u64::from_str_radix(text, 16).ok());
    checksum.ok_or_else(|| ApiError::BadRequest(format!("{field} must be a checksum of up to 16 hexadecimal digits")))
}

fn utf8(bytes: &[u8]) -> ApiResult<&str> {
    str::from_utf8(bytes).map_err(ApiError::bad_body)
}

/// Returns the JSON lines to import, their memory reservation, and whether they came from earlier upload requests.
/// Lines too large for one request are uploaded in parts, and `?upload=` then refers to them in place of the body.
async fn chunk(
    state: &AppState,
    owner: Uuid,
    query: &Query,
    body: MessageBody,
) -> ApiResult<(bytes::Bytes, Held, bool)> {
    if !query.given("upload") {
        return Ok((body.bytes, body.held, false));
    }
    drop(body);
    let (text, held) =
        state.broker()?.transfers().uploaded(owner, checksum_of("upload", query.text("upload"))?).await?;
    Ok((text.into(), held, true))
}

fn part_bytes(body: &[u8]) -> ApiResult<Vec<u8>> {
    let text = body.trim_ascii().strip_circumfix(b"\"", b"\"");
    text.and_then(|text| STANDARD.decode(text).ok())
        .ok_or_else(|| ApiError::bad_body("expected a JSON string in base64"))
}

fn part<'a>(query: &Query, bytes: &'a [u8]) -> ApiResult<Part<'a>> {
    let number = query.integer("number")?.and_then(|number| i32::try_from(number).ok());
    let number = number.ok_or_else(|| ApiError::BadRequest("number must be the position of the part".into()))?;
    Ok(Part { upload: checksum_of("upload", query.text("upload"))?, number, bytes })
}
