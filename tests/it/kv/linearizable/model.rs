//! The sequential model of one key or lock, written from `docs/reference/protocol`: the valid responses to a request, and the
//! resulting state.

use porcupine_rs::{Model, Operation, check_operations};
use serde_json::{Value, json};

/// A request, and its response if one arrived.
#[derive(Clone, Debug)]
pub struct Step {
    pub asked: Value,
    pub told: Option<Value>,
}

/// The state of a key or lock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Key {
    /// The key's value, or the lock's owner.
    value: Option<i64>,
    /// The highest version in any response so far.
    version: i64,
    /// Whether the key has been written since that version. No client knows the new version yet, so no `expect` can
    /// match it.
    is_newer: bool,
}

/// Reads a key's value or a lock's owner as a number. Owners are numbers in strings.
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

    /// Applies a request. If it has no effect, returns the reason as the protocol names it.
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

    /// Returns whether the key can have this version, and records it as the current one.
    fn has_version(&mut self, version: i64) -> bool {
        if self.value.is_none() {
            return version == 0;
        }
        let fits = if self.is_newer { version > self.version } else { version == self.version };
        (self.version, self.is_newer) = (version, false);
        fits
    }
}

/// The version or fencing token in a response.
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
        // A successful check returns no value. A failed release looks up the holder afterwards, so that value may be
        // newer.
        let says_value = asked["op"] != "release" && (asked["op"] != "check" || reason.is_some());
        let fits = reason == obstacle
            && (!says_value || value == key.value)
            && version_in(told).is_none_or(|version| key.has_version(version));
        (fits, key)
    }
}

/// Creates an operation for the checker. A request without a response never returns, so it may take effect at any later
/// time. Taking effect after all other requests is equivalent to having no effect.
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
