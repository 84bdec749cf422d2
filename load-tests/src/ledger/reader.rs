//! Where one group stands in one lane: what it was given, and what it acknowledged as far as anybody knows.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;

/// Steps kept of each lane and group, where the history is kept at all.
const STEPS_MAX: usize = 12;

/// An ack that was sent, for all messages below `end`, and not answered with success.
#[derive(Debug, Clone, Copy)]
struct OpenAck {
    end: u32,
    /// Nobody knows what became of it, and no answer will come any more.
    unanswered: bool,
}

/// One group's place in one lane.
#[derive(Debug, Clone)]
pub(super) struct Reader {
    /// All below were delivered at least once, or are remembered as missing.
    pub(super) next: u32,
    /// All below were acknowledged: an answer says so, or the cursor itself.
    pub(super) acked: u32,
    /// When the latest success was answered, in milliseconds of the run.
    pub(super) acked_ms: u32,
    /// Until then, in milliseconds of the run, a lease surely runs.
    pub(super) leased_until_ms: u32,
    /// Lowest message that came again while an ack of it was under way and its lease was running. Whether that was
    /// wrong is known when the ack is answered.
    pub(super) again_from: u32,
    /// The group was given what follows this place while the ack of what lies below was under way. Whether that was right
    /// is known when the ack is answered.
    ahead: u32,
    /// Allocated only while it holds something: there may be ten million readers, and few have details.
    details: Option<Box<Details>>,
}

#[derive(Debug, Clone, Default)]
struct Details {
    /// Acks under way, and those that stayed without an answer. Almost always none or one.
    open: Vec<OpenAck>,
    overtaken: Vec<Overtaken>,
    history: Option<VecDeque<Step>>,
}

/// Messages that a delivery has passed while their ack was under way. A later ack may settle them before that one is answered, and
/// must not hide its refusal.
#[derive(Debug, Clone)]
struct Overtaken {
    messages: Range<u32>,
    /// The acks under way that end with these messages.
    awaited: usize,
}

impl Reader {
    pub(super) fn new(with_history: bool) -> Self {
        Self {
            next: 0,
            acked: 0,
            acked_ms: 0,
            leased_until_ms: 0,
            again_from: u32::MAX,
            ahead: 0,
            details: with_history.then(|| Box::new(Details { history: Some(VecDeque::new()), ..Details::default() })),
        }
    }

    fn open(&self) -> &[OpenAck] {
        self.details.as_ref().map_or(&[], |details| &details.open)
    }

    fn open_mut(&mut self) -> &mut Vec<OpenAck> {
        &mut self.details.get_or_insert_default().open
    }

    /// Whether an ack is under way.
    pub(super) fn awaits_answer(&self) -> bool {
        self.open().iter().any(|ack| !ack.unanswered)
    }

    /// All below this may have been acknowledged.
    pub(super) fn maybe_acked(&self) -> u32 {
        self.open().iter().map(|ack| ack.end).fold(self.acked, u32::max)
    }

    /// The group was handed `first` as the next message that it has not acknowledged: can its cursor stand there?
    pub(super) fn place(&mut self, first: u32) -> Place {
        if first <= self.acked {
            return Place::Known;
        }
        let count =
            |unanswered| self.open().iter().filter(|ack| (ack.end, ack.unanswered) == (first, unanswered)).count();
        let (awaited, unanswered) = (count(false), count(true));
        if awaited == 0 {
            return if unanswered == 0 { Place::Impossible } else { Place::ShowsAck };
        }
        self.ahead = self.ahead.max(first);
        if unanswered == 0 {
            self.take_overtaken(first);
            self.keep_overtaken(Overtaken { messages: self.acked..first, awaited });
        }
        Place::AwaitsAnswer
    }

    fn take_overtaken(&mut self, end: u32) -> Option<Overtaken> {
        let overtaken = &mut self.details.as_mut()?.overtaken;
        let at = overtaken.iter().position(|overtaken| overtaken.messages.end == end)?;
        Some(overtaken.swap_remove(at))
    }

    fn keep_overtaken(&mut self, overtaken: Overtaken) {
        self.details.get_or_insert_default().overtaken.push(overtaken);
    }

    pub(super) fn ack_sent(&mut self, end: u32) {
        if let Some(overtaken) = self.take_overtaken(end) {
            self.keep_overtaken(Overtaken { awaited: overtaken.awaited + 1, ..overtaken });
        }
        self.open_mut().push(OpenAck { end, unanswered: false });
    }

    /// The ack for all below `end` will get no answer. Says whether the cursor has shown already that it was carried out.
    pub(super) fn ack_unanswered(&mut self, end: u32) -> bool {
        self.take_overtaken(end);
        if let Some(ack) = self.open_mut().iter_mut().find(|ack| ack.end == end && !ack.unanswered) {
            ack.unanswered = true;
        }
        self.ahead == end && end > self.acked
    }

    /// The ack for all below `end` did nothing. Answers the messages that were stepped over in spite of that.
    pub(super) fn ack_refused(&mut self, end: u32) -> Option<Range<u32>> {
        if let Some(at) = self.open().iter().position(|ack| ack.end == end && !ack.unanswered) {
            self.open_mut().swap_remove(at);
        }
        let mut hidden = None;
        match self.take_overtaken(end) {
            Some(Overtaken { messages, awaited: 1 }) => hidden = (end <= self.acked).then_some(messages),
            Some(overtaken) => self.keep_overtaken(Overtaken { awaited: overtaken.awaited - 1, ..overtaken }),
            None => {}
        }
        self.free_open();
        let unfounded = self.ahead > self.acked && self.open().iter().all(|ack| ack.end < self.ahead);
        hidden.or_else(|| unfounded.then(|| self.acked..std::mem::take(&mut self.ahead)))
    }

    /// All below `end` are acknowledged.
    pub(super) fn settle(&mut self, end: u32) {
        self.take_overtaken(end);
        self.acked = self.acked.max(end);
        let acked = self.acked;
        self.open_mut().retain(|ack| ack.end > acked);
        self.free_open();
    }

    /// Of a million lanes, few have an ack under way.
    fn free_open(&mut self) {
        self.details
            .take_if(|details| details.open.is_empty() && details.overtaken.is_empty() && details.history.is_none());
    }

    /// Notes what happened, if a history is kept.
    pub(super) fn note(&mut self, at_ms: u32, what: Event, from: u32, end: u32) {
        if let Some(history) = self.details.as_mut().and_then(|details| details.history.as_mut()) {
            if history.len() == STEPS_MAX {
                history.pop_front();
            }
            history.push_back(Step { at_ms, what, from, end });
        }
    }

    /// What happened last, in words.
    pub(super) fn story(&self) -> String {
        let history = self.details.as_ref().and_then(|details| details.history.as_ref());
        let Some(history) = history.filter(|history| !history.is_empty()) else { return String::new() };
        history.iter().fold("; last:".to_owned(), |story, step| format!("{story} {step}"))
    }
}

/// Whether a cursor can stand where a delivery begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// At what is known to be acknowledged, or below.
    Known,
    /// Right after an ack that is under way: its answer will tell.
    AwaitsAnswer,
    /// Right after an ack without an answer: so it was carried out.
    ShowsAck,
    /// No ack ever ended there.
    Impossible,
}

/// What can happen to messages of a lane and group.
#[derive(Debug, Clone, Copy)]
pub(super) enum Event {
    Delivered,
    AckSent,
    Acked,
    AckUnanswered,
    AckRefused,
    CursorSeen,
}

#[derive(Debug, Clone, Copy)]
struct Step {
    at_ms: u32,
    what: Event,
    from: u32,
    end: u32,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.what {
            Event::Delivered => "delivered",
            Event::AckSent => "ack sent",
            Event::Acked => "ack succeeded",
            Event::AckUnanswered => "ack unanswered",
            Event::AckRefused => "ack refused",
            Event::CursorSeen => "cursor seen",
        };
        write!(f, "[{:.3} s {what} {}..{}]", f64::from(self.at_ms) / 1e3, self.from, self.end)
    }
}
