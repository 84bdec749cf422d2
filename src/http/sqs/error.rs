//! Amazon's errors. Clients compare their codes, and also the texts of the constructors here.

use axum::http::StatusCode;

use crate::broker::error::BrokerError;
use crate::http::error::{ApiError, kind, shortened};

/// The type of an error, named as in the JSON protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(const_into_str)]
pub enum Fault {
    QueueDoesNotExist,
    QueueNameExists,
    InvalidAttributeName,
    InvalidAttributeValue,
    MissingRequiredParameterException,
    InvalidMessageContents,
    InvalidParameterValueException,
    ReceiptHandleIsInvalid,
    EmptyBatchRequest,
    TooManyEntriesInBatchRequest,
    InvalidBatchEntryId,
    BatchEntryIdsNotDistinct,
    BatchRequestTooLong,
    PurgeQueueInProgress,
    OverLimit,
    ResourceNotFoundException,
    InvalidAction,
    MissingAuthenticationToken,
    InvalidClientTokenId,
    SignatureDoesNotMatch,
    AccessDenied,
    RequestThrottled,
    ServiceUnavailable,
    InternalFailure,
}

impl Fault {
    /// The name of the error in the Query protocol and in failed batch entries.
    pub fn code(self) -> String {
        match self {
            Fault::QueueDoesNotExist => "AWS.SimpleQueueService.NonExistentQueue".to_owned(),
            Fault::QueueNameExists => "QueueAlreadyExists".to_owned(),
            Fault::MissingRequiredParameterException => "MissingParameter".to_owned(),
            Fault::InvalidParameterValueException => "InvalidParameterValue".to_owned(),
            Fault::EmptyBatchRequest
            | Fault::TooManyEntriesInBatchRequest
            | Fault::InvalidBatchEntryId
            | Fault::BatchEntryIdsNotDistinct
            | Fault::BatchRequestTooLong
            | Fault::PurgeQueueInProgress => format!("AWS.SimpleQueueService.{}", self.into_str()),
            _ => self.into_str().to_owned(),
        }
    }

    pub fn status(self) -> StatusCode {
        match self {
            Fault::PurgeQueueInProgress
            | Fault::OverLimit
            | Fault::MissingAuthenticationToken
            | Fault::InvalidClientTokenId
            | Fault::SignatureDoesNotMatch
            | Fault::AccessDenied
            | Fault::RequestThrottled => StatusCode::FORBIDDEN,
            Fault::ResourceNotFoundException => StatusCode::NOT_FOUND,
            Fault::ServiceUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            Fault::InternalFailure => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::BAD_REQUEST,
        }
    }

    /// Whether the error shows a faulty client, and so counts towards the throttle.
    pub fn is_bad_request(self) -> bool {
        // A wrong signature counts, because the broker has read and hashed the whole body to find it.
        self == Fault::SignatureDoesNotMatch
            || self != Fault::QueueDoesNotExist && self.status() == StatusCode::BAD_REQUEST
    }

    pub fn because(self, message: impl AsRef<str>) -> SqsError {
        let counted_as = match self {
            // Clients routinely ask for a queue before they create it.
            Fault::QueueDoesNotExist => None,
            Fault::MissingAuthenticationToken | Fault::InvalidClientTokenId | Fault::SignatureDoesNotMatch => {
                Some("unauthorized")
            }
            Fault::AccessDenied => Some("forbidden"),
            Fault::ServiceUnavailable => Some("overloaded"),
            _ => Some("bad_request"),
        };
        SqsError { fault: self, message: shortened(message.as_ref()).into_owned(), counted_as }
    }
}

#[derive(Debug)]
pub struct SqsError {
    pub fault: Fault,
    pub message: String,
    /// The `kind` label in the error metric.
    pub counted_as: Option<&'static str>,
}

pub type SqsResult<T> = Result<T, SqsError>;

pub fn invalid(message: impl AsRef<str>) -> SqsError {
    Fault::InvalidParameterValueException.because(message)
}

pub fn invalid_value(name: &str, value: impl std::fmt::Display, reason: &str) -> SqsError {
    invalid(format!("Value {value} for parameter {name} is invalid. Reason: {reason}"))
}

pub fn missing(name: &str) -> SqsError {
    Fault::MissingRequiredParameterException.because(format!("The request must contain the parameter {name}."))
}

pub fn no_queue() -> SqsError {
    Fault::QueueDoesNotExist.because("The specified queue does not exist.")
}

pub fn too_long(bytes_max: usize) -> SqsError {
    invalid(format!("One or more parameters are invalid. Reason: Message must be shorter than {bytes_max} bytes."))
}

impl From<BrokerError> for SqsError {
    fn from(error: BrokerError) -> SqsError {
        let fault = match &error {
            BrokerError::Invalid(_) | BrokerError::Conflict(_) => Fault::InvalidParameterValueException,
            BrokerError::Overloaded { .. } | BrokerError::Limited { .. } => Fault::RequestThrottled,
            BrokerError::Failed(_) => {
                tracing::error!(%error, "request failed");
                Fault::InternalFailure
            }
            BrokerError::NoDatabase(source) => {
                tracing::warn!(%source, "request failed because the database is unreachable or temporarily unavailable");
                Fault::ServiceUnavailable
            }
            // This includes a tenant that has moved. SDKs retry a 503, and the proxy then routes to the new cell.
            _ => Fault::ServiceUnavailable,
        };
        SqsError { counted_as: Some(kind(&error)), ..fault.because(error.to_string()) }
    }
}

impl From<ApiError> for SqsError {
    fn from(error: ApiError) -> SqsError {
        match error {
            ApiError::BadRequest(why) => invalid(why),
            ApiError::TooLarge(limit) => invalid(limit.to_string()),
            ApiError::Forbidden(why) => invalid(why.to_string()),
            ApiError::Broker(error) => error.into(),
        }
    }
}
