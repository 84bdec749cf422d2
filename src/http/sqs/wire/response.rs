//! Encodes results and errors in the protocol of their request.

use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use serde_json::json;
use uuid::Uuid;

use super::output::Output;
use super::{Fields, Protocol, xml};
use crate::http::sqs::action::Action;
use crate::http::sqs::error::SqsError;

#[derive(Clone, Copy, Debug)]
pub struct Responder {
    pub protocol: Protocol,
    pub request_id: Uuid,
}

impl Responder {
    /// Encodes a result. `output` is `None` for an action that never has any.
    pub fn encode(self, action: Action, output: Option<Output>) -> Vec<u8> {
        if self.protocol == Protocol::Json {
            return serde_json::to_vec(&output.unwrap_or_default().0).unwrap_or_default();
        }
        let mut fields = Fields::new();
        if let Some(output) = output {
            fields.insert(format!("{}Result", action.into_str()), output.into());
        }
        fields.insert("ResponseMetadata".to_owned(), json!({ "RequestId": self.request_id }));
        xml::document(action.into_str(), &fields)
    }

    pub fn response(self, body: impl Into<Body>) -> Response {
        let content_type = if self.protocol == Protocol::Json { "application/x-amz-json-1.0" } else { "text/xml" };
        let mut response = Response::new(body.into());
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        if let Ok(id) = HeaderValue::try_from(self.request_id.to_string()) {
            headers.insert("x-amzn-requestid", id);
        }
        if self.protocol == Protocol::Query {
            // A receive can be a GET, and a caching proxy would deliver its messages again.
            headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        }
        response
    }

    pub fn failure(self, error: &SqsError) -> Response {
        let (code, status) = (error.fault.code(), error.fault.status());
        let side = if status.is_server_error() { "Receiver" } else { "Sender" };
        let mut response = match self.protocol {
            Protocol::Json => {
                let name = format!("com.amazonaws.sqs#{}", error.fault.into_str());
                let mut response = self.response(json!({"__type": name, "message": error.message}).to_string());
                if let Ok(value) = HeaderValue::try_from(format!("{code};{side}")) {
                    response.headers_mut().insert("x-amzn-query-error", value);
                }
                response
            }
            Protocol::Query => {
                let details = json!({"Type": side, "Code": code, "Message": error.message, "Detail": null});
                let fields = Output::of("Error", details).with("RequestId", self.request_id.to_string());
                self.response(xml::document("Error", &fields.0))
            }
        };
        *response.status_mut() = status;
        response
    }
}
