//! What takes long to find out and is asked for often: found out once for all who ask, and kept for longer the more it cost.

use std::collections::HashMap;
use std::fmt;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::broker::concurrency::detached::Detached;
use crate::broker::error::{BrokerError, BrokerResult};

/// For how many times the time that it took an answer is kept: asking all the time takes a fiftieth of a connection.
const KEPT_TIMES: u32 = 50;
/// Longest time that one is kept.
const KEPT_MAX: Duration = Duration::from_secs(120);
/// After that an answer stands in while the next is found out: if somebody asks at least so often, or if it took so long.
const WATCHED_WITHIN: Duration = Duration::from_secs(8);
const COSTLY: Duration = Duration::from_secs(2);
/// For how long at most.
const STALE_MAX: Duration = Duration::from_secs(120);
/// Questions that are remembered; those that nobody has asked for longest go first.
const QUESTIONS_MAX: usize = 256;

/// Answers by question. A cheap clone.
pub struct Lately<K, V>(Arc<Mutex<HashMap<K, Question<V>>>>);

struct Question<V> {
    answer: watch::Sender<Option<Answer<V>>>,
    is_asked: Arc<AtomicBool>,
    failure: Arc<Mutex<Option<BrokerError>>>,
    last_asked: Instant,
}

#[derive(Clone)]
struct Answer<V> {
    value: V,
    until: Instant,
    cost: Duration,
}

/// Says at its end that somebody else may ask.
struct Asking(Arc<AtomicBool>);

impl Drop for Asking {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

impl<K, V> Default for Lately<K, V> {
    fn default() -> Self {
        Lately(Arc::default())
    }
}

impl<K, V> Clone for Lately<K, V> {
    fn clone(&self) -> Self {
        Lately(self.0.clone())
    }
}

impl<K, V> fmt::Debug for Lately<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Lately")
    }
}

impl<K: Clone + Eq + Hash, V: Clone + Send + Sync + 'static> Lately<K, V> {
    /// The answer if it is there or comes within `patience`, else the last one, if there was any. Finding out goes on meanwhile. Only who
    /// begins it waits, and not if it took too long the last time. A failure that comes later is told to the next who asks.
    pub async fn ask(
        &self,
        question: &K,
        patience: Duration,
        find_out: impl Future<Output = BrokerResult<V>> + Send + 'static,
    ) -> BrokerResult<Option<V>> {
        let (answer, failure, asking) = {
            let mut questions = self.0.lock();
            if questions.len() >= QUESTIONS_MAX && !questions.contains_key(question) {
                let oldest = questions.iter().min_by_key(|(_, question)| question.last_asked);
                let oldest = oldest.map(|(question, _)| question.clone());
                oldest.and_then(|oldest| questions.remove(&oldest));
            }
            let now = Instant::now();
            questions.retain(|_, question| now - question.last_asked < KEPT_MAX + STALE_MAX);
            let known = questions.entry(question.clone()).or_insert_with(|| Question {
                answer: watch::channel(None).0,
                is_asked: Arc::default(),
                failure: Arc::default(),
                last_asked: now,
            });
            if now - std::mem::replace(&mut known.last_asked, now) > WATCHED_WITHIN {
                known.answer.send_modify(|answer| drop(answer.take_if(|old| old.until <= now && old.cost < COSTLY)));
            }
            if let Some(answer) = known.answer.borrow().as_ref().filter(|answer| answer.until > now) {
                return Ok(Some(answer.value.clone()));
            }
            let is_first = !known.is_asked.swap(true, Ordering::AcqRel);
            let asking = is_first.then(|| Asking(known.is_asked.clone()));
            (known.answer.clone(), known.failure.clone(), asking)
        };
        if let Some(asking) = asking {
            let is_slow = answer.borrow().as_ref().is_some_and(|answer| answer.cost > patience);
            let (told, failure) = (answer.clone(), failure.clone());
            let work = Detached::new(async move {
                let (_asking, begun) = (asking, Instant::now());
                let found = find_out.await.map(|value| {
                    let cost = begun.elapsed();
                    told.send_replace(Some(Answer {
                        value,
                        cost,
                        until: Instant::now() + (cost * KEPT_TIMES).min(KEPT_MAX),
                    }));
                });
                *failure.lock() = found.err();
            });
            // Dropped, it goes on by itself.
            if !is_slow && let Ok(Err(panicked)) = tokio::time::timeout(patience, work).await {
                return Err(BrokerError::Failed(panicked.to_string()));
            }
        }
        if let Some(error) = failure.lock().take() {
            return Err(error);
        }
        let last = answer.borrow().as_ref().map(|answer| answer.value.clone());
        Ok(last)
    }

    /// Something was changed that the answers are about. Those that took seconds stand in until the next is there; the others go.
    pub fn forget(&self) {
        self.0.lock().retain(|_, question| {
            question.answer.send_if_modified(|answer| {
                answer
                    .as_mut()
                    .filter(|answer| answer.cost >= COSTLY)
                    .map(|answer| answer.until = Instant::now())
                    .is_some()
            })
        });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::future::pending;

    use super::*;

    const LONG: Duration = Duration::from_secs(5);

    #[tokio::test]
    async fn one_asks_for_all_and_nobody_waits_for_longer_than_he_wants() {
        let lately = Lately::<&str, i32>::default();
        assert_eq!(lately.ask(&"a", Duration::ZERO, pending()).await.unwrap(), None);
        // Somebody is at it.
        assert_eq!(lately.ask(&"a", Duration::ZERO, async { Ok(1) }).await.unwrap(), None);
        assert_eq!(lately.ask(&"b", LONG, async { Ok(2) }).await.unwrap(), Some(2));
        lately.forget();
        assert_eq!(lately.ask(&"a", LONG, async { Ok(3) }).await.unwrap(), Some(3));
    }

    #[tokio::test]
    async fn a_failure_is_told_and_the_next_one_asks_again() {
        let lately = Lately::<&str, i32>::default();
        assert!(lately.ask(&"a", LONG, async { Err(BrokerError::Stopping) }).await.is_err());
        assert_eq!(lately.ask(&"a", LONG, async { Ok(1) }).await.unwrap(), Some(1));
    }

    #[tokio::test]
    async fn a_failure_that_nobody_waited_for_is_told_to_the_next() {
        let (lately, (fail, failed)) = (Lately::<&str, i32>::default(), tokio::sync::oneshot::channel());
        assert_eq!(lately.ask(&"a", Duration::ZERO, async { failed.await.unwrap() }).await.unwrap(), None);
        fail.send(Err(BrokerError::Stopping)).unwrap();
        tokio::task::yield_now().await;
        assert!(lately.ask(&"a", Duration::ZERO, pending()).await.is_err());
    }

    #[tokio::test]
    async fn questions_that_nobody_asks_any_more_make_room() {
        let lately = Lately::<usize, usize>::default();
        for n in 0..2 * QUESTIONS_MAX {
            assert_eq!(lately.ask(&n, LONG, async move { Ok(n) }).await.unwrap(), Some(n));
        }
        assert_eq!(lately.0.lock().len(), QUESTIONS_MAX);
    }
}
