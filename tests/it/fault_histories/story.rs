//! The record of a history: the clients' requests and responses, with timestamps from one clock.

use std::fmt::Write;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// Microseconds since the Unix epoch. The timestamps of one history are strictly increasing.
pub type Moment = i64;

/// The outcome of one pushed message, as reported to its producer.
#[derive(Clone, Debug, PartialEq)]
pub enum Told {
    Queued(i64),
    /// Stored by a transaction, whose response has no offset.
    Stored,
    Duplicate,
    Buffered,
    /// The item's status was `failed`, or the whole request was rejected. The message must not be stored.
    Refused,
    /// The outcome is unknown, usually because no response arrived.
    Nothing,
}

/// One message of a push.
#[derive(Clone, Debug)]
pub struct Pushed {
    pub queue: usize,
    pub partition: usize,
    /// Its transaction id.
    pub key: String,
    /// Its payload, a number that is unique within the history.
    pub n: u64,
    /// The message id that its producer was given.
    pub id: Option<String>,
    pub told: Told,
}

/// One delivered message.
#[derive(Clone, Debug)]
pub struct Got {
    /// The partition's id.
    pub lane: String,
    pub n: u64,
    pub attempt: i64,
}

/// One ack item.
#[derive(Clone, Debug)]
pub struct Acked {
    pub lane: String,
    pub n: u64,
    pub status: &'static str,
    /// Whether the item succeeded, or `None` if the outcome is unknown.
    pub success: Option<bool>,
    pub is_noop: bool,
    pub has_lease: bool,
}

/// The target of a seek.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Target {
    Beginning,
    End,
}

/// A request with its response, or another event of a history.
#[derive(Clone, Debug)]
pub enum What {
    Push(Vec<Pushed>),
    Pop {
        group: &'static str,
        /// The maximum number of messages.
        batch: usize,
        auto_ack: bool,
        lease_seconds: i64,
        /// The queue on which the pop registers its group, if it names one.
        registers: Option<usize>,
        got: Vec<Got>,
    },
    Ack {
        group: &'static str,
        items: Vec<Acked>,
    },
    Seek {
        group: &'static str,
        queue: usize,
        to: Target,
    },
    DeleteGroup {
        group: &'static str,
        queue: usize,
    },
    DeleteQueue {
        queue: usize,
    },
    Encrypt {
        queue: usize,
    },
    /// A group's backlog, as the broker reported it.
    Depth {
        group: &'static str,
        queue: usize,
        pending: i64,
    },
    /// A move, import or clock jump, which can end every lease.
    EndLeases,
    /// A note for the printed record, such as an injected fault. The checker ignores it.
    Fault(String),
}

/// One recorded event.
#[derive(Clone, Debug)]
pub struct Event {
    /// The index of the broker that the request was sent to.
    pub broker: usize,
    pub sent: Moment,
    /// When its client stopped waiting.
    pub ended: Moment,
    /// Whether the client received a response that reports the outcome.
    pub is_answered: bool,
    pub what: What,
}

/// The recorded events of one history.
pub struct Story {
    began: Instant,
    began_at: Moment,
    last: AtomicI64,
    messages: AtomicU64,
    events: Mutex<Vec<Event>>,
    /// Violations that were detected while the history was running, such as timeouts.
    broken: Mutex<Vec<String>>,
}

impl Story {
    pub fn begin() -> Story {
        let began_at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros() as Moment;
        let (events, broken) = (Mutex::default(), Mutex::default());
        let (last, messages) = (AtomicI64::new(began_at), AtomicU64::new(0));
        Story { began: Instant::now(), began_at, last, messages, events, broken }
    }

    /// Returns the current time, which is later than any returned before.
    pub fn now(&self) -> Moment {
        let now = self.began_at + self.began.elapsed().as_micros() as Moment;
        let later = |last: Moment| Some(now.max(last + 1));
        let last = self.last.try_update(Ordering::SeqCst, Ordering::SeqCst, later).unwrap();
        now.max(last + 1)
    }

    /// A number that no other message has.
    pub fn next_message(&self) -> u64 {
        self.messages.fetch_add(1, Ordering::SeqCst)
    }

    pub fn tell(&self, event: Event) {
        self.events.lock().unwrap().push(event);
    }

    /// Records a note for the printed record, such as an injected fault.
    pub fn fault(&self, broker: usize, what: String) {
        let now = self.now();
        self.tell(Event { broker, sent: now, ended: now, is_answered: true, what: What::Fault(what) });
    }

    /// Records a violation that does not depend on any other event.
    pub fn is_wrong(&self, what: String) {
        self.broken.lock().unwrap().push(what);
    }

    /// The violations recorded so far.
    pub fn broken(&self) -> Vec<String> {
        self.broken.lock().unwrap().clone()
    }

    /// All events, sorted by their start time.
    pub fn events(&self) -> Vec<Event> {
        let mut events = self.events.lock().unwrap().clone();
        events.sort_by_key(|event| event.sent);
        events
    }

    /// A line for each event, with milliseconds since the beginning.
    pub fn text(&self) -> String {
        let mut text = String::new();
        for event in self.events() {
            let at = |moment: Moment| (moment - self.began_at) as f64 / 1000.0;
            let answer = if event.is_answered { "" } else { " (no answer)" };
            let (sent, ended) = (at(event.sent), at(event.ended));
            let _ = writeln!(text, "{sent:8.1}-{ended:.1} broker {}{answer}: {}", event.broker, event.what.text());
        }
        text
    }
}

impl What {
    fn text(&self) -> String {
        match self {
            What::Push(items) => {
                let each = |i: &Pushed| format!("{}/{}#{} {}: {:?}", i.queue, i.partition, i.n, i.key, i.told);
                format!("push {}", items.iter().map(each).collect::<Vec<_>>().join(", "))
            }
            What::Pop { group, auto_ack, got, registers, .. } => {
                let kind = if *auto_ack { "autoAck pop" } else { "pop" };
                let width = registers.map_or(String::new(), |queue| format!(" of queue {queue}"));
                let each = |m: &Got| format!("{}#{} ({})", short(&m.lane), m.n, m.attempt);
                format!("{kind}{width} by {group}: {}", got.iter().map(each).collect::<Vec<_>>().join(" "))
            }
            What::Ack { group, items } => {
                let each = |i: &Acked| {
                    let success = match i.success {
                        None => "?",
                        Some(false) => "refused",
                        Some(true) if i.is_noop => "noop",
                        Some(true) => "done",
                    };
                    let lease = if i.has_lease { "" } else { " without lease" };
                    format!("{}#{} {}{lease}: {success}", short(&i.lane), i.n, i.status)
                };
                format!("ack by {group}: {}", items.iter().map(each).collect::<Vec<_>>().join(", "))
            }
            What::Fault(what) => what.clone(),
            other => format!("{other:?}"),
        }
    }
}

/// The last four characters of a partition id, which are enough to distinguish partitions in the output.
pub fn short(lane: &str) -> &str {
    &lane[lane.len().saturating_sub(4)..]
}
