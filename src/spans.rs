//! Spans of requests, of the flushes that carry them, and of their statements. `trace_export.rs` sends them to a collector.
//!
//! Off by default, and then one load of a static decides: nothing is allocated, nothing is attached. What is on is sampled
//! where a trace begins; a request that is not sampled makes no spans further down.
//!
//! A flush is shared: its span is a child of the first request that it carries and linked to the others.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::future::Future;
use std::sync::OnceLock;

use futures_util::future::Either;
use opentelemetry::context::FutureExt as _;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{Link, Span as _, SpanContext, SpanKind, Status, TraceContextExt, Tracer as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, Span};

static TRACER: OnceLock<SdkTracer> = OnceLock::new();

/// Most links of one span: to the requests of a flush, or to the traces of messages.
const LINKS_MAX: usize = 100;
/// The message header that names the trace in which a message was produced (W3C Trace Context).
pub const TRACEPARENT: &str = "traceparent";

/// Makes spans with this tracer from now on. Only the first call has an effect.
pub fn turn_on(tracer: SdkTracer) {
    let _ = TRACER.set(tracer);
}

/// Whether spans are made.
pub fn is_on() -> bool {
    TRACER.get().is_some()
}

/// The span of a request that is under way. It ends when the last clone of it is dropped.
#[derive(Clone, Debug)]
pub struct RequestSpan(Context);

/// Begins the span of a request. `headers` may name its parent (W3C `traceparent`). `None`: nobody traces it.
pub fn request(method: &str, route: &str, headers: &dyn Extractor) -> Option<RequestSpan> {
    let tracer = TRACER.get()?;
    let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), headers);
    let span = tracer
        .span_builder(format!("{method} {route}"))
        .with_kind(SpanKind::Server)
        .with_attributes([
            KeyValue::new("http.request.method", method.to_owned()),
            KeyValue::new("http.route", route.to_owned()),
        ])
        .start_with_context(tracer, &parent);
    span.is_recording().then(|| RequestSpan(Context::new().with_span(span)))
}

impl RequestSpan {
    /// Runs the work of the request.
    pub async fn around<F: Future>(&self, work: F) -> F::Output {
        within(Some(self.0.clone()), work).await
    }

    /// How it was answered.
    pub fn answered(&self, status: u16) {
        let span = self.0.span();
        span.set_attribute(KeyValue::new("http.response.status_code", i64::from(status)));
        if status >= 500 {
            span.set_status(Status::error(""));
        }
    }
}

/// Links the span of the current push request to the `traceparent` headers of its messages.
pub fn link_pushed<'a>(traceparents: impl Iterator<Item = Cow<'a, str>>) {
    if here().0.is_some() {
        let request = Context::current();
        producers(traceparents).for_each(|producer| request.span().add_link(producer, Vec::new()));
    }
}

/// Links the span of the current pop request to the `traceparent` headers of its messages. Each sampled producer trace also gets a span
/// for the delivery, because the pop itself may not be sampled.
pub fn link_delivered<'a>(traceparents: impl Iterator<Item = Cow<'a, str>>, group: &str) {
    let Some(tracer) = TRACER.get() else { return };
    let (request, pop) = (Context::current(), here().0);
    for producer in producers(traceparents) {
        request.span().add_link(producer.clone(), Vec::new());
        tracer
            .span_builder("deliver")
            .with_kind(SpanKind::Consumer)
            .with_attributes([KeyValue::new("messaging.consumer.group.name", group.to_owned())])
            .with_links(pop.iter().map(|pop| Link::with_context(SpanContext::clone(pop))).collect())
            .start_with_context(tracer, &Context::new().with_remote_span_context(producer))
            .end();
    }
}

/// The distinct valid spans that these `traceparent` values name, up to [`LINKS_MAX`].
fn producers<'a>(traceparents: impl Iterator<Item = Cow<'a, str>>) -> impl Iterator<Item = SpanContext> {
    let mut seen = HashSet::new();
    let distinct = traceparents.filter(move |text| seen.insert(text.clone()));
    let parsed = distinct.map(|text| {
        let carrier = HashMap::from([(TRACEPARENT.to_owned(), text.into_owned())]);
        TraceContextPropagator::new().extract_with_context(&Context::new(), &carrier).span().span_context().clone()
    });
    parsed.filter(SpanContext::is_valid).take(LINKS_MAX)
}

/// The place in a trace of work that others will do: travels with it to another task.
#[derive(Clone, Debug, Default)]
pub struct Place(Option<Box<SpanContext>>);

impl Place {
    /// Itself, if it is one: a list of none allocates nothing.
    pub fn if_traced(self) -> Option<Place> {
        self.0.is_some().then_some(self)
    }
}

/// Where the caller is, if it is traced.
pub fn here() -> Place {
    if !is_on() {
        return Place(None);
    }
    Place(Context::map_current(|context| {
        let here = context.span().span_context().clone();
        here.is_sampled().then(|| Box::new(here))
    }))
}

/// Runs `work` in a span of its own, below the first of these places and linked to the others; without one, without.
pub fn shared<F: Future>(name: &'static str, places: Vec<Place>, work: F) -> impl Future<Output = F::Output> {
    within(shared_span(name, places), work)
}

fn shared_span(name: &'static str, places: impl IntoIterator<Item = Place>) -> Option<Context> {
    let tracer = TRACER.get()?;
    let mut places = places.into_iter().filter_map(|place| place.0);
    let parent = Context::new().with_remote_span_context(*places.next()?);
    let links: Vec<Link> = places.take(LINKS_MAX).map(|place| Link::with_context(*place)).collect();
    let span = tracer
        .span_builder(name)
        .with_attributes([KeyValue::new("regent.traced_requests", links.len() as i64 + 1)])
        .with_links(links)
        .start_with_context(tracer, &parent);
    Some(Context::new().with_span(span))
}

/// What a new task must be given to stay in the trace of the task that starts it.
pub fn carried<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let context = is_on().then(Context::current);
    within(context, work)
}

/// No `async fn`: that holds its work twice, and copies it.
fn within<F: Future>(context: Option<Context>, work: F) -> impl Future<Output = F::Output> {
    match context {
        Some(context) => Either::Left(work.with_context(context)),
        None => Either::Right(work),
    }
}

/// The span of one statement; ends with [`Statement::done`], or when it is dropped.
#[derive(Debug)]
pub struct Statement(Option<Box<Span>>);

/// Begins the span of a statement, if the caller is traced.
pub fn statement(words: &'static str) -> Statement {
    let Some(tracer) = TRACER.get() else { return Statement(None) };
    Statement(Context::map_current(|context| {
        if !context.span().span_context().is_sampled() {
            return None;
        }
        let span = tracer
            .span_builder(words)
            .with_kind(SpanKind::Client)
            .with_attributes([KeyValue::new("db.system.name", "postgresql"), KeyValue::new("db.query.summary", words)])
            .start_with_context(tracer, context);
        Some(Box::new(span))
    }))
}

impl Statement {
    /// It was answered, or failed.
    pub fn done<T, E: std::fmt::Display>(self, outcome: &Result<T, E>) {
        if let (Some(mut span), Err(error)) = (self.0, outcome) {
            span.set_status(Status::error(error.to_string()));
        }
    }
}
