//! Bodies of requests. Memory is taken before they are read: for what they are, and for what is made of them.
//!
//! A client that announces much and sends little holds little: all of a long body is paid for when some of it has come. Not in many
//! steps: whoever waited for the next with much in hand might wait for others that do the same.

use std::marker::PhantomData;
use std::ops::Deref;
use std::time::Duration;

use axum::RequestExt;
use axum::body::{Body, HttpBody};
use axum::extract::{FromRequest, Request};
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError};

use crate::broker::concurrency::memory::{Held, Memory, Purpose};
use crate::http::error::ApiError;
use crate::http::request::audited::Witness;
use crate::http::state::AppState;

/// What is paid for at first; most bodies are shorter.
const FIRST_BYTES: usize = 64 << 10;
/// Whoever has sent so much will send all that was announced.
const SOME_BYTES: usize = 256 << 10;
/// By how much each step is larger than the one before, while nobody knows how many will come.
const STEP_FACTOR: usize = 4;
/// How long a client may take to send the rest of a body that was refused: one that still sends does not read the answer.
const REST_PATIENCE: Duration = Duration::from_secs(5);

/// What a route does with bodies.
pub trait Kind: Send {
    /// What the memory is taken for.
    const PURPOSE: Purpose;
    /// Memory that a byte of the body costs, as it came and in all that is made of it.
    const COPIES: usize;
    /// Longest body, if that is less than for all.
    const BYTES_MAX: usize = usize::MAX;
    /// Whether the audit trail may see it.
    const IS_COMMAND: bool = false;
}

/// Messages to be stored: as they came, packed, in a segment, compressed, and twice on their way to PostgreSQL.
#[derive(Debug)]
pub struct Messages;

/// Acknowledgements: as they came, decoded, answered.
#[derive(Debug)]
pub struct Acks;

/// What an operator asks for: a tree of values, of which the smallest take two bytes in the body.
#[derive(Debug)]
pub struct Command;

impl Kind for Messages {
    const PURPOSE: Purpose = Purpose::Request;
    const COPIES: usize = 6;
}

impl Kind for Acks {
    const PURPOSE: Purpose = Purpose::AckBody;
    const COPIES: usize = 4;
}

impl Kind for Command {
    const PURPOSE: Purpose = Purpose::Request;
    const COPIES: usize = 80;
    const BYTES_MAX: usize = 1 << 20;
    const IS_COMMAND: bool = true;
}

/// A whole body with the memory that it and its request may take.
#[derive(Debug)]
pub struct RequestBody<K> {
    /// The body.
    pub bytes: Bytes,
    /// The memory.
    pub held: Held,
    kind: PhantomData<K>,
}

/// A body of messages.
pub type MessageBody = RequestBody<Messages>;
/// A body of acks.
pub type AckBody = RequestBody<Acks>;
/// Any other.
pub type CommandBody = RequestBody<Command>;

impl<K> Deref for RequestBody<K> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<K: Kind> FromRequest<AppState> for RequestBody<K> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &AppState) -> Result<RequestBody<K>, ApiError> {
        let witness = if K::IS_COMMAND { request.extensions().get::<Witness>().cloned() } else { None };
        let mut stream = request.into_limited_body();
        match read::<K>(&mut stream, &state.memory).await {
            Ok((bytes, held)) => {
                if let Some(witness) = witness {
                    witness.saw(&bytes);
                }
                Ok(RequestBody { bytes, held, kind: PhantomData })
            }
            Err(error) => {
                let_finish(&mut stream).await;
                Err(error)
            }
        }
    }
}

/// Takes the rest of a body that nobody wants. Whoever takes longer sees the connection end.
pub async fn let_finish(stream: &mut Body) {
    let rest = async { while let Some(Ok(_)) = stream.frame().await {} };
    let _ = tokio::time::timeout(REST_PATIENCE, rest).await;
}

async fn read<K: Kind>(stream: &mut Body, memory: &Memory) -> Result<(Bytes, Held), ApiError> {
    let announced = stream.size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
    let longest = announced.unwrap_or(usize::MAX);
    if announced.is_some_and(|bytes| bytes > K::BYTES_MAX) {
        return Err(ApiError::TooLarge);
    }
    let cost = |bytes: usize| bytes.saturating_mul(K::COPIES);
    let mut paid = longest.min(FIRST_BYTES);
    let mut held = memory.begin(K::PURPOSE, cost(paid), cost(announced.unwrap_or(paid))).await?;
    let (mut first, mut whole, mut length) = (Bytes::new(), Vec::new(), 0);
    while let Some(frame) = stream.frame().await {
        let Ok(data) = frame.map_err(|error| unreadable(&error))?.into_data() else { continue };
        length += data.len();
        if length > K::BYTES_MAX {
            return Err(ApiError::TooLarge);
        }
        if length >= paid && paid < longest {
            let step = paid.saturating_mul(STEP_FACTOR).max(length).min(longest);
            paid = announced.filter(|_| length >= SOME_BYTES).unwrap_or(step);
            held = memory.cover(held, K::PURPOSE, cost(paid)).await?;
        }
        if length == data.len() {
            // Most bodies come in one piece, and stay where they are.
            first = data;
            continue;
        }
        if whole.capacity() < length {
            whole.reserve_exact(paid.max(length) - whole.len());
        }
        whole.extend_from_slice(&std::mem::take(&mut first));
        whole.extend_from_slice(&data);
    }
    Ok((if whole.is_empty() { first } else { whole.into() }, held))
}

fn unreadable(error: &axum::Error) -> ApiError {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(error) = cause {
        if error.is::<LengthLimitError>() {
            return ApiError::TooLarge;
        }
        cause = error.source();
    }
    ApiError::bad_body(error)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::convert::Infallible;
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll};

    use futures_util::{FutureExt, poll};
    use hyper::body::{Frame, SizeHint};
    use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

    use super::*;

    const MIB: usize = 1 << 20;

    /// A body of four mebibytes that comes piece by piece.
    struct Upload(UnboundedReceiver<Bytes>);

    impl HttpBody for Upload {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            task: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            self.0.poll_recv(task).map(|piece| piece.map(|piece| Ok(Frame::data(piece))))
        }

        fn size_hint(&self) -> SizeHint {
            SizeHint::with_exact(4 * MIB as u64)
        }
    }

    fn upload() -> (UnboundedSender<Bytes>, Body) {
        let (client, pieces) = unbounded_channel();
        (client, Body::new(Upload(pieces)))
    }

    #[tokio::test]
    async fn two_long_bodies_do_not_wait_for_each_other() {
        let memory = Memory::new(32 * MIB);
        let ((client, mut body), (other_client, mut other_body)) = (upload(), upload());
        let mut first = pin!(read::<Messages>(&mut body, &memory));
        let mut second = pin!(read::<Messages>(&mut other_body, &memory));
        let piece = Bytes::from(vec![b' '; MIB]);
        for _ in 0..4 {
            client.send(piece.clone()).unwrap();
            other_client.send(piece.clone()).unwrap();
            // There is memory for one.
            assert!(poll!(first.as_mut()).is_pending() && poll!(second.as_mut()).is_pending());
        }
        drop((client, other_client));
        let at_once = first.as_mut().now_or_never().unwrap();
        assert_eq!(at_once.unwrap().0.len(), 4 * MIB);
        assert_eq!(second.await.unwrap().0.len(), 4 * MIB);
    }

    #[tokio::test]
    async fn a_long_body_that_waits_for_memory_holds_none_of_what_is_kept_for_small_requests() {
        let memory = Memory::new(32 * MIB);
        let _others = [12, 12].map(|mib| memory.try_take(Purpose::Request, mib * MIB).unwrap());
        let (client, mut body) = upload();
        client.send(Bytes::from(vec![b' '; MIB])).unwrap();
        let mut read = pin!(read::<Messages>(&mut body, &memory));
        assert!(poll!(read.as_mut()).is_pending());
        assert!([(); 4].map(|()| memory.try_take(Purpose::Request, MIB)).iter().all(Option::is_some));
    }
}
