//! Detects panics in a broker that a test would not otherwise notice, such as in a background task or in a request
//! handler whose panic is caught.

use std::sync::{Mutex, Once};

/// The panics in this process that occurred outside test code.
static SEEN: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Installs a panic hook that records these panics.
pub fn watch() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if panic.location().is_some_and(|place| !place.file().contains("tests/")) {
                SEEN.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).push(panic.to_string());
            }
            print(panic);
        }));
    });
}

/// Fails the test if any broker in this process has panicked, including the broker of another test.
pub fn expect_none() {
    let seen = SEEN.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).clone();
    assert!(seen.is_empty(), "a broker panicked: {seen:#?}");
}
