//! One key, or one lock, as `docs/protocol` has it: which answers a request may get, and what it leaves.

use porcupine_rs::{Model, Operation, check_operations};
use serde_json::{Value, json};

/// A request and, if one came, its answer.
#[derive(Clone, Debug)]
pub struct Step {
    pub asked: Value,
    pub told: Option<Value>,
}

/// The state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Key {
    /// Its number, or who has the lock.
    value: Option<i64>,
    /// The highest version that anybody was told.
    version: i64,
    /// It was written since, and nobody knows the version yet: so no request names that.
    is_newer: bool,
}

/// Owners are numbers as text.
fn number(value: &Value) -> Option<i64> {
    value.as_i64().or_else(|| value.get("owner").unwrap_or(value).as_str()?.parse().ok())
}

impl Key {
    fn obstacle(&self, expect: Option<i64>) -> Option<&'static str> {
        match (expect?, self.value) {
            (0, None) => None,
            (0, Some(_)) => Some("exists"),
            (_, None) => Some("absent"),
            (expect, Some(_)) => (self.is_newer || expect != self.version).then_some("version"),
        }
    }

    /// Carries a request out. Answers why it changed nothing, in the word of the wire.
    fn carry_out(&mut self, asked: &Value) -> Option<&'static str> {
        let (expect, owner) = (asked["expect"].as_i64().or(asked["token"].as_i64()), number(&asked["owner"]));
        let (obstacle, value) = match asked["op"].as_str().unwrap() {
            "get" => return None,
            "check" => return self.obstacle(expect),
            "put" => (self.obstacle(expect), number(&asked["value"])),
            "putIfAbsent" => (self.obstacle(Some(0)), number(&asked["value"])),
            "delete" => (self.obstacle(expect).or(self.value.is_none().then_some("absent")), None),
            "incr" => {
                let sum = self.value.unwrap_or(0) + asked["delta"].as_i64().unwrap();
                ((sum > asked["max"].as_i64().unwrap()).then_some("limit"), Some(sum))
            }
            "acquire" if self.value == owner => return Some("already"),
            "acquire" => (self.value.map(|_| "held"), owner),
            "renew" => (self.obstacle(expect).filter(|_| self.value != owner).map(|_| "lost"), self.value),
            "release" => (self.obstacle(expect).map(|_| "lost"), None),
            op => panic!("{op}"),
        };
        if obstacle.is_none() {
            (self.value, self.is_newer) = (value, true);
        }
        obstacle
    }

    /// Whether it may have this version; from now on it has.
    fn has_version(&mut self, version: i64) -> bool {
        if self.value.is_none() {
            return version == 0;
        }
        let fits = if self.is_newer { version > self.version } else { version == self.version };
        (self.version, self.is_newer) = (version, false);
        fits
    }
}

/// The version or token that an answer shows.
pub fn version_in(told: &Value) -> Option<i64> {
    [&told["version"], &told["token"], &told["holders"][0]["token"]].into_iter().find_map(Value::as_i64)
}

impl Model for Key {
    type State = Key;
    type Op = Step;
    type Metadata = ();

    fn init() -> Key {
        Key::default()
    }

    fn step(before: &Key, Step { asked, told }: &Step) -> (bool, Key) {
        let mut key = before.clone();
        let obstacle = key.carry_out(asked);
        let Some(told) = told else { return (true, key) };
        let reason = told["kvReason"].as_str().or(told["reason"].as_str()).or(told.get("already").map(|_| "already"));
        let value = [&told["value"], &told["owner"], &told["holders"][0]].into_iter().find_map(number);
        // A check that holds says no value; who has a lock that could not be released is looked up afterwards.
        let says_value = asked["op"] != "release" && (asked["op"] != "check" || reason.is_some());
        let fits = reason == obstacle
            && (!says_value || value == key.value)
            && version_in(told).is_none_or(|version| key.has_version(version));
        (fits, key)
    }
}

/// A request without an answer may take effect at any later time, or after everything else, which is never.
pub fn operation(step: Step, call_time: i64, answered: i64) -> Operation<Key> {
    let return_time = if step.told.is_some() { answered } else { i64::MAX };
    Operation { client_id: None, call_time, return_time, op: step, metadata: None }
}

#[test]
fn what_no_order_explains_is_found() {
    let is_fine = |steps: &[&(Value, Value)]| {
        let step = |(asked, told): &(Value, Value)| Step {
            asked: asked.clone(),
            told: Some(told.clone()).filter(Value::is_object),
        };
        let in_turn = (0..).zip(steps).map(|(nth, one)| operation(step(one), 2 * nth, 2 * nth + 1));
        check_operations(&in_turn.collect::<Vec<_>>())
    };
    let put = |value: i64, version: i64| {
        (json!({ "op": "put", "value": value }), json!({ "value": value, "version": version }))
    };
    let get = |value, version| (json!({ "op": "get" }), put(value, version).1);
    let lock = |owner: &str, token: i64| {
        (json!({ "op": "acquire", "owner": owner }), json!({ "owner": owner, "token": token }))
    };
    let release = (json!({ "op": "release", "token": 5 }), json!({}));
    let guard = (json!({ "op": "check", "expect": 5 }), json!({ "version": 5 }));
    let unanswered = (json!({ "op": "incr", "delta": 1, "max": 9 }), Value::Null);
    assert!(is_fine(&[&put(1, 5), &unanswered, &get(1, 5), &get(2, 8)]));
    assert!(is_fine(&[&lock("1", 5), &guard, &release, &lock("2", 6)]));
    assert!(!is_fine(&[&put(1, 5), &put(2, 6), &get(1, 5)]), "a stale read");
    assert!(!is_fine(&[&put(1, 5), &unanswered, &get(3, 8)]), "carried out twice");
    assert!(!is_fine(&[&lock("1", 5), &lock("2", 6)]), "two holders");
    assert!(!is_fine(&[&lock("1", 5), &release, &lock("2", 4)]), "a token that shrinks");
    assert!(!is_fine(&[&lock("1", 5), &release, &guard]), "a guard that outlives its lock");
}
