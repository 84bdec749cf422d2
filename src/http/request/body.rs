//! Reads request bodies within the broker's memory budget, which also covers the copies made while processing them.
//!
//! Memory is reserved as bytes arrive, whatever length the client declares. Only a fast upload reserves all of it in
//! advance. [`Upload`] keeps slower uploads from deadlocking on each other's memory.

use std::borrow::Cow;
use std::io::ErrorKind;
use std::marker::PhantomData;
use std::ops::Deref;
use std::time::Duration;

use axum::BoxError;
use axum::body::{Body, HttpBody};
use axum::extract::{FromRequest, Request};
use axum::http::Version;
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use tokio::time::{Instant, sleep_until};

use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::upload::{Size, Upload};
use crate::broker::concurrency::memory::{Held, Memory, Purpose, overloaded};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::http::error::{ApiError, ApiResult, BodyLimit};
use crate::http::request::audited::BodyRecorder;
use crate::http::request::drain::drain_body;
use crate::http::request::gzip;
use crate::http::state::AppState;
use crate::input::text;

/// A fast upload reserves memory for its whole body once this many bytes, or an eighth of the body, have arrived.
const UPFRONT_BYTES: usize = 256 << 10;
const UPFRONT_DIVISOR: usize = 8;
/// An upload that is on course to finish within this time counts as fast, and may reserve all its memory in advance.
/// Other requests may have to wait about that long for the memory.
const FAST_UPLOAD: Duration = Duration::from_secs(5);
/// A fast upload loses its advance memory reservation if it falls this far behind the rate needed to finish within
/// `FAST_UPLOAD`.
const SLACK: Duration = Duration::from_millis(250);
/// The longest that a large upload waits for memory.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The longest that an HTTP/2 upload waits for memory. It is short, as unread bodies stall the connection's other
/// streams.
const MULTIPLEXED_WAIT_MAX: Duration = Duration::from_secs(15);

/// The memory cost and the limits of one kind of request body.
pub trait Kind: Send {
    const PURPOSE: Purpose;
    /// The bytes of memory needed per byte of the body, including all copies and decoded forms.
    const COPIES: usize;
    /// The size limit for this kind of body, which applies in addition to the broker's limit.
    const BYTES_MAX: usize = usize::MAX;
    /// Whether the audit trail may record the body.
    const IS_COMMAND: bool = false;
    /// Whether the route checks for valid UTF-8 itself, so that a hot path does not check twice.
    const CHECKS_UTF8: bool = false;

    fn cost(bytes: usize) -> usize {
        bytes.saturating_mul(Self::COPIES)
    }
}

/// A request body that contains messages. It needs memory for six copies: as received, packed, in a segment,
/// compressed, and twice on the way to PostgreSQL.
#[derive(Debug)]
pub struct Messages;

/// The body of a push. It is like [`Messages`], except that the push handler validates UTF-8 itself.
#[derive(Debug)]
pub struct Push;

/// A request body that contains acks. Its memory reservation covers the raw bytes, the decoded items and the response.
#[derive(Debug)]
pub struct Acks;

/// The body of an administrative request. It is parsed into a JSON tree, which can take far more memory than its text.
#[derive(Debug)]
pub struct Command;

impl Kind for Messages {
    const PURPOSE: Purpose = Purpose::Request;
    const COPIES: usize = 6;
}

impl Kind for Push {
    const PURPOSE: Purpose = Messages::PURPOSE;
    const COPIES: usize = Messages::COPIES;
    const CHECKS_UTF8: bool = true;
}

impl Kind for Acks {
    const PURPOSE: Purpose = Purpose::AckBody;
    const COPIES: usize = 4;
    const CHECKS_UTF8: bool = true;
}

impl Kind for Command {
    const PURPOSE: Purpose = Purpose::Request;
    const COPIES: usize = 80;
    const BYTES_MAX: usize = 1 << 20;
    const IS_COMMAND: bool = true;
}

/// A complete request body, with the memory reserved for processing it.
#[derive(Debug)]
pub struct RequestBody<K> {
    /// The body as UTF-8, without a byte order mark.
    pub bytes: Bytes,
    pub held: Held,
    kind: PhantomData<K>,
}

pub type MessageBody = RequestBody<Messages>;
pub type PushBody = RequestBody<Push>;
pub type AckBody = RequestBody<Acks>;
pub type CommandBody = RequestBody<Command>;

impl<K> Deref for RequestBody<K> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<K: Kind> FromRequest<AppState> for RequestBody<K> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &AppState) -> ApiResult<RequestBody<K>> {
        let recorder = if K::IS_COMMAND { request.extensions().get::<BodyRecorder>().cloned() } else { None };
        let wait_max = if request.version() == Version::HTTP_2 { MULTIPLEXED_WAIT_MAX } else { WAIT_MAX };
        let mut stream = decoded(request, state).await?;
        match read::<K>(&mut stream, &state.memory, SLACK, wait_max).await {
            Ok((mut bytes, mut held)) => {
                let is_json = matches!(bytes[..], [b'{' | b'[', 1..=0xFF, ..]);
                if !(is_json && (K::CHECKS_UTF8 || str::from_utf8(&bytes).is_ok())) {
                    bytes = as_utf8::<K>(bytes, state.body_bytes_max)?;
                    held = Box::pin(state.memory.cover(held, K::PURPOSE, K::cost(bytes.len()))).await?;
                }
                if let Some(recorder) = recorder {
                    recorder.record(&bytes);
                }
                Ok(RequestBody { bytes, held, kind: PhantomData })
            }
            Err(error) => {
                drain_body(&mut stream).await;
                Err(error)
            }
        }
    }
}

/// Removes a byte order mark and converts UTF-16, which can make the body longer by half.
fn as_utf8<K: Kind>(body: Bytes, bytes_max: usize) -> ApiResult<Bytes> {
    match long_work::on_bytes(body.len(), || text::decode(&body)).map_err(ApiError::bad_body)? {
        Cow::Borrowed(text) => Ok(body.slice_ref(text.as_bytes())),
        Cow::Owned(text) if text.len() > K::BYTES_MAX => Err(ApiError::TooLarge(BodyLimit::Route(K::BYTES_MAX))),
        Cow::Owned(text) if text.len() > bytes_max => Err(ApiError::TooLarge(BodyLimit::Broker(bytes_max))),
        Cow::Owned(text) => Ok(text.into_bytes().into_boxed_slice().into()),
    }
}

/// Decodes a request body, and grows the memory reservation `held` to the `cost` of the decoded value.
///
/// If that memory is not free, this drops the value, waits for the memory, and decodes again, so that a waiting request
/// holds no unreserved memory. The outer error is a timeout of that wait, and the inner one comes from `decode`.
pub async fn decode_within<'a, T, E>(
    memory: &Memory,
    (purpose, held): (Purpose, Held),
    body: &'a [u8],
    decode: impl Fn(&'a [u8]) -> Result<T, E>,
    cost: impl Fn(&T) -> usize,
) -> BrokerResult<Result<(T, Held), E>> {
    let decode = || long_work::on_bytes(body.len(), || decode(body));
    let (held, bytes) = match decode() {
        Ok(decoded) => match memory.try_cover(held, purpose, cost(&decoded)) {
            Ok(held) => return Ok(Ok((decoded, held))),
            Err(held) => (held, cost(&decoded)),
        },
        Err(error) => return Ok(Err(error)),
    };
    let held = memory.cover(held, purpose, bytes).await?;
    Ok(decode().map(|decoded| (decoded, held)))
}

/// Returns the body, decompressed if necessary. The size limit applies both before and after decompression.
async fn decoded(request: Request, state: &AppState) -> ApiResult<Body> {
    let decoder_memory = gzip::is_declared(request.headers())
        .and_then(|is_gzip| is_gzip.then(|| state.hold_waiting(gzip::DECODER_BYTES)).transpose());
    let mut body = request.into_body();
    // `middleware/entry.rs` has already rejected an excessive `Content-Length`, so this mainly limits chunked bodies.
    if body.size_hint().exact().is_none_or(|bytes| bytes > state.body_bytes_max as u64) {
        body = limited(body, state.body_bytes_max);
    }
    match decoder_memory {
        Ok(None) => Ok(body),
        Ok(Some(held)) => Ok(limited(gzip::decompressed(body, held), state.body_bytes_max)),
        Err(error) => {
            drain_body(&mut body).await;
            Err(error)
        }
    }
}

fn limited(body: Body, bytes_max: usize) -> Body {
    let with_limit =
        move |error: BoxError| if error.is::<LengthLimitError>() { BodyLimit::Broker(bytes_max).into() } else { error };
    Body::new(Limited::new(body, bytes_max).map_err(with_limit))
}

async fn read<K: Kind>(
    stream: &mut Body,
    memory: &Memory,
    slack: Duration,
    wait_max: Duration,
) -> ApiResult<(Bytes, Held)> {
    let announced = stream.size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
    if announced.is_some_and(|bytes| bytes > K::BYTES_MAX) {
        return Err(ApiError::TooLarge(BodyLimit::Route(K::BYTES_MAX)));
    }
    let first = next_piece(stream).await?.unwrap_or_default();
    if announced != Some(first.len()) {
        // Boxing the future of `gather` keeps it from increasing the size of every request's future.
        return Box::pin(gather::<K>(first, announced, stream, memory, slack, wait_max)).await;
    }
    // Most bodies arrive in one piece, which is used without copying.
    while next_piece(stream).await?.is_some() {}
    let held = memory.take(K::PURPOSE, K::cost(first.len())).await?;
    Ok((first, held))
}

/// Reads a body that arrives in several pieces. `piece` is the first one.
async fn gather<K: Kind>(
    mut piece: Bytes,
    announced: Option<usize>,
    stream: &mut Body,
    memory: &Memory,
    slack: Duration,
    wait_max: Duration,
) -> ApiResult<(Bytes, Held)> {
    let (mut whole, mut before, mut began) = (Vec::new(), None, Instant::now());
    let mut upload = Upload::new(memory, K::PURPOSE, wait_max);
    loop {
        let (length, now) = (whole.len() + piece.len(), Instant::now());
        if length > K::BYTES_MAX {
            return Err(ApiError::TooLarge(BodyLimit::Route(K::BYTES_MAX)));
        }
        let all = announced.unwrap_or(length).max(length);
        let quick_for = slack + FAST_UPLOAD.mul_f64(length as f64 / all.max(1) as f64);
        let is_upfront =
            announced.is_some() && length >= UPFRONT_BYTES.min(all / UPFRONT_DIVISOR) && now < began + quick_for;
        let capacity =
            if is_upfront { all } else { length.next_power_of_two().min(announced.map_or(usize::MAX, |_| all)) };
        let due = if is_upfront { K::cost(all) } else { capacity };
        let size = Size { length: all, cost: K::cost(all), is_final: announced.is_some() };
        let mut held = upload.grow(before, due, size).await?;
        // Time spent waiting for memory does not count against the client's upload rate.
        began += now.elapsed();
        if held.bytes() > due {
            whole.shrink_to(capacity);
            held.shrink(due);
        }
        whole.reserve_exact(capacity - whole.len());
        whole.extend_from_slice(&std::mem::take(&mut piece));
        tokio::select! {
            biased;
            next = next_piece(stream) => match next? {
                Some(next) => piece = next,
                None => {
                    let size = Size { length, cost: K::cost(length), is_final: true };
                    return Ok((whole.into(), upload.grow(Some(held), size.cost, size).await?));
                }
            },
            () = sleep_until(began + quick_for), if is_upfront => {}
            () = memory.slow_client_eviction(began, length) => return Err(overloaded().into()),
        }
        before = Some(held);
    }
}

/// Returns the next data frame, or `None` at the end of the body.
async fn next_piece(stream: &mut Body) -> ApiResult<Option<Bytes>> {
    while let Some(frame) = stream.frame().await {
        if let Ok(piece) = frame.map_err(|error| unreadable(&error))?.into_data() {
            return Ok(Some(piece));
        }
    }
    Ok(None)
}

fn unreadable(error: &axum::Error) -> ApiError {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(error) = cause {
        if let Some(limit) = error.downcast_ref() {
            return ApiError::TooLarge(*limit);
        }
        let is_interrupted = |io: &std::io::Error| matches!(io.kind(), ErrorKind::TimedOut | ErrorKind::UnexpectedEof);
        if error.downcast_ref().is_some_and(is_interrupted) {
            return BrokerError::BodyIncomplete.into();
        }
        cause = error.source();
    }
    ApiError::bad_body(error)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll};

    use futures_util::{FutureExt, poll};
    use hyper::body::{Frame, SizeHint};
    use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

    use super::*;

    const MIB: usize = 1 << 20;
    const HOUR: Duration = Duration::from_secs(3600);

    /// A test request body that declares a length of 4 MiB and receives its chunks from a channel.
    struct Pieces(UnboundedReceiver<Bytes>);

    impl HttpBody for Pieces {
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
        (client, Body::new(Pieces(pieces)))
    }

    #[tokio::test]
    async fn two_long_bodies_do_not_wait_for_each_other() {
        let memory = Memory::new(32 * MIB);
        let ((client, mut body), (other_client, mut other_body)) = (upload(), upload());
        let mut first = pin!(read::<Messages>(&mut body, &memory, HOUR, WAIT_MAX));
        let mut second = pin!(read::<Messages>(&mut other_body, &memory, HOUR, WAIT_MAX));
        let piece = Bytes::from(vec![b' '; MIB]);
        for _ in 0..4 {
            client.send(piece.clone()).unwrap();
            other_client.send(piece.clone()).unwrap();
            // The budget has enough memory for only one of the two uploads.
            assert!(poll!(first.as_mut()).is_pending() && poll!(second.as_mut()).is_pending());
        }
        drop((client, other_client));
        let at_once = first.as_mut().now_or_never().unwrap();
        assert_eq!(at_once.unwrap().0.len(), 4 * MIB);
        assert_eq!(second.await.unwrap().0.len(), 4 * MIB);
    }

    #[tokio::test]
    async fn a_body_that_stops_holds_what_has_come() {
        let memory = Memory::new(32 * MIB);
        let (client, mut body) = upload();
        let mut read = pin!(read::<Messages>(&mut body, &memory, SLACK, WAIT_MAX));
        assert!(poll!(read.as_mut()).is_pending());
        assert_eq!(memory.used(), 0);
        client.send(Bytes::from(vec![b' '; UPFRONT_BYTES])).unwrap();
        // This reservation must wait until the stalled upload gives up the memory that it reserved in advance.
        let large = tokio::select! {
            biased;
            _ = read => None,
            large = memory.take(Purpose::Request, 22 * MIB) => Some((large.unwrap(), memory.used())),
        };
        assert_eq!(large.unwrap().1, 22 * MIB + UPFRONT_BYTES);
    }

    #[tokio::test]
    async fn a_body_that_stops_gives_way_to_a_small_request() {
        let memory = Memory::new(32 * MIB);
        let (client, mut body) = upload();
        client.send(Bytes::from(vec![b' '; 1024])).unwrap();
        let small = async {
            let _all: Vec<_> = std::iter::from_fn(|| memory.try_take(Purpose::Request, 1024)).collect();
            memory.take(Purpose::Request, 2048).await
        };
        let (read, _) = tokio::join!(biased; read::<Messages>(&mut body, &memory, SLACK, WAIT_MAX), small);
        assert!(read.is_err());
    }

    #[tokio::test]
    async fn a_long_body_that_waits_for_memory_holds_none_of_what_is_kept_for_small_requests() {
        let memory = Memory::new(32 * MIB);
        let _others = [12, 12].map(|mib| memory.try_take(Purpose::Request, mib * MIB).unwrap());
        let (client, mut body) = upload();
        client.send(Bytes::from(vec![b' '; MIB])).unwrap();
        let mut read = pin!(read::<Messages>(&mut body, &memory, HOUR, WAIT_MAX));
        assert!(poll!(read.as_mut()).is_pending());
        assert!([(); 4].map(|()| memory.try_take(Purpose::Request, MIB)).iter().all(Option::is_some));
    }
}
