//! The model of an SQS queue. It ignores time: a message stays hidden until a request makes it visible.

use std::collections::HashMap;

use serde_json::Value;

use crate::sqs::client::{bodies, text};

/// A visibility timeout that does not end during a history. With any shorter one, the model treats the message as visible.
pub const HOUR: i64 = 3600;

#[derive(Clone, Debug, Default)]
pub struct Message {
    /// In a FIFO queue, its first letter is the group.
    body: String,
    /// The message id, which is unknown from a move task until the next receive.
    id: Option<String>,
    /// The logical time at which it arrived in this queue, which also identifies it.
    arrival: u64,
    receives: u32,
    receives_before_redrive: u32,
    is_hidden: bool,
    /// The logical time of the request that last set its visibility.
    changed_at: u64,
    last_handle: String,
}

impl Message {
    pub fn new(body: &str, id: Option<&str>) -> Message {
        Message { body: body.to_owned(), id: id.map(str::to_owned), ..Message::default() }
    }

    /// Its position in a standard queue. After three receives, it waits behind the messages that were there before.
    fn position(&self) -> (Option<u64>, u64) {
        match self.receives {
            0 => (Some(self.arrival), self.arrival),
            1 | 2 => (None, self.arrival),
            _ => (Some(self.changed_at), self.arrival),
        }
    }

    fn group(&self) -> &str {
        &self.body[..1]
    }
}

#[derive(Clone, Default)]
pub struct Queue {
    pub name: String,
    /// Every handle that was issued, with its message's arrival.
    pub handles: Vec<(String, u64)>,
    /// The order among FIFO groups is unspecified after a redrive or a crossing.
    pub allows_any_group_order: bool,
    /// A standard queue orders by time, so a clock jump leaves its order unspecified. So does a move task.
    pub allows_any_order: bool,
    messages: Vec<Message>,
    last_served: HashMap<String, u64>,
    time: u64,
}

impl Queue {
    pub fn new(name: String) -> Queue {
        Queue { name, ..Queue::default() }
    }

    pub fn is_fifo(&self) -> bool {
        self.name.ends_with(".fifo")
    }

    pub fn add(&mut self, message: Message) {
        self.time += 1;
        self.messages.push(Message { arrival: self.time, ..message });
    }

    pub fn counts(&self) -> [usize; 3] {
        let hidden = self.messages.iter().filter(|message| message.is_hidden).count();
        [self.messages.len() - hidden, hidden, 0]
    }

    /// The messages that a receive can return. Those of a FIFO queue are in its order.
    pub fn available(&self) -> Vec<Message> {
        let mut visible: Vec<Message> = self.messages.iter().filter(|message| !message.is_hidden).cloned().collect();
        if self.is_fifo() {
            visible.retain(|message| {
                let mut earlier = self.messages.iter().take_while(|other| other.arrival < message.arrival);
                !earlier.any(|other| other.is_hidden && other.group() == message.group())
            });
            visible.sort_by_key(|message| {
                let oldest = self.messages.iter().find(|other| other.group() == message.group()).unwrap().arrival;
                (oldest.max(self.last_served.get(message.group()).copied().unwrap_or(0)), oldest)
            });
        }
        visible
    }

    /// Checks the response to a receive, and applies it.
    pub fn receive(&mut self, received: &[Value], maximum: usize, visibility: i64) {
        let (mut expected, actual) = (self.available(), bodies(received));
        if self.is_fifo() && self.allows_any_group_order {
            expected.sort_by_key(|message| {
                actual.iter().position(|body| body.starts_with(message.group())).unwrap_or(maximum)
            });
        }
        if !self.is_fifo() && self.allows_any_order {
            expected.sort_by_key(|message| actual.iter().position(|body| *body == message.body).unwrap_or(maximum));
        } else if !self.is_fifo() {
            expected.sort_by_key(Message::position);
            expected.truncate(maximum);
            // A response lists its redeliveries first.
            expected.sort_by_key(|message| message.receives == 0);
        }
        expected.truncate(maximum);
        assert_eq!(actual, expected.iter().map(|message| message.body.as_str()).collect::<Vec<_>>(), "{}", self.name);
        self.time += 1;
        for (expected, actual) in expected.iter().zip(received) {
            let message = self.messages.iter_mut().find(|message| message.arrival == expected.arrival).unwrap();
            message.receives += 1;
            message.changed_at = self.time;
            message.is_hidden = visibility == HOUR;
            message.last_handle = text(&actual["ReceiptHandle"]).to_owned();
            let (count, id) = (message.receives + message.receives_before_redrive, text(&actual["MessageId"]));
            assert_eq!(actual["Attributes"]["ApproximateReceiveCount"], count.to_string(), "{message:?}");
            assert_eq!(message.id.get_or_insert_with(|| id.to_owned()).as_str(), id, "the id of {}", expected.body);
            self.handles.push((message.last_handle.clone(), message.arrival));
            self.last_served.insert(message.group().to_owned(), self.time);
        }
    }

    /// Starts a request, whose changes share one logical time.
    pub fn tick(&mut self) {
        self.time += 1;
    }

    /// Changes a message's visibility, or deletes the message if `visibility` is `None`. Returns whether the request
    /// must succeed.
    pub fn change(&mut self, (handle, arrival): &(String, u64), visibility: Option<i64>) -> bool {
        let Some(index) = self.messages.iter().position(|message| message.arrival == *arrival) else {
            return visibility.is_none();
        };
        let message = &self.messages[index];
        if self.is_fifo() && !(message.is_hidden && message.last_handle == *handle) {
            return false;
        }
        match visibility {
            Some(seconds) => {
                self.messages[index].is_hidden = seconds == HOUR;
                self.messages[index].changed_at = self.time;
            }
            None => drop(self.messages.remove(index)),
        }
        true
    }

    /// Redrives the available messages that have been received too often. Returns whether there were any.
    pub fn redrive(&mut self, target: &mut Queue, receives_max: u32) -> bool {
        let before = self.messages.len();
        for message in self.available().into_iter().filter(|message| message.receives >= receives_max) {
            self.transfer(target, Message { receives: 0, receives_before_redrive: message.receives, ..message });
        }
        self.messages.len() < before
    }

    /// Applies a move task, and returns the number of moved messages.
    pub fn move_back(&mut self, target: &mut Queue) -> usize {
        let available = self.available();
        target.allows_any_order |= available.iter().any(|message| message.receives >= 3);
        for message in &available {
            self.transfer(target, Message { arrival: message.arrival, ..Message::new(&message.body, None) });
        }
        available.len()
    }

    fn transfer(&mut self, target: &mut Queue, message: Message) {
        (self.allows_any_group_order, target.allows_any_group_order) = (true, true);
        target.allows_any_order |= self.allows_any_order;
        self.messages.retain(|other| other.arrival != message.arrival);
        target.add(message);
    }

    pub fn purge(&mut self) {
        self.messages.clear();
    }

    /// A copy of a queue has no messages in flight.
    pub fn release_all(&mut self) {
        self.handles.clear();
        self.messages.iter_mut().for_each(|message| (message.is_hidden, message.changed_at) = (false, 0));
    }
}
