//! An LRU cache of verified tokens. It saves most signature checks, because clients reuse their tokens.

use std::sync::Arc;

use hashlink::LruCache;
use parking_lot::Mutex;

use super::token::Token;

/// The size limit of the cache, enough for about 20,000 tokens.
const BYTES_MAX: usize = 16 << 20;
/// The memory overhead of an entry, in addition to the token's text.
const TOKEN_BYTES: usize = 256;

pub struct TokenCache(Mutex<Tokens>);

struct Tokens {
    by_text: LruCache<Box<str>, CachedToken>,
    bytes: usize,
}

struct CachedToken {
    token: Arc<Token>,
    /// The version of the signing keys that verified this token. The entry is stale once they are refetched.
    keys: u64,
}

impl TokenCache {
    pub fn new() -> TokenCache {
        TokenCache(Mutex::new(Tokens { by_text: LruCache::new_unbounded(), bytes: 0 }))
    }

    /// Returns the cached token if it was verified with the current version of the signing keys, `keys`.
    pub fn find(&self, text: &str, keys: u64) -> Option<Arc<Token>> {
        self.0.lock().by_text.get(text).filter(|known| known.keys == keys).map(|known| known.token.clone())
    }

    /// Caches a verified token, and evicts the least recently used ones if the cache is full.
    pub fn add(&self, text: &str, keys: u64, token: Arc<Token>) {
        let mut tokens = self.0.lock();
        if tokens.by_text.insert(text.into(), CachedToken { token, keys }).is_none() {
            tokens.bytes += cost(text);
        }
        while tokens.bytes > BYTES_MAX
            && let Some((text, _)) = tokens.by_text.remove_lru()
        {
            tokens.bytes -= cost(&text);
        }
    }
}

fn cost(text: &str) -> usize {
    TOKEN_BYTES + 2 * text.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::authentication::token::Roles;

    #[test]
    fn the_least_recently_shown_go_first_and_none_outlives_its_keys() {
        let tokens = TokenCache::new();
        let holds = (f64::NEG_INFINITY, f64::INFINITY);
        let token = || {
            Arc::new(Token {
                sub: None,
                roles: Roles::default(),
                permissions: Default::default(),
                binding: None,
                validity: holds,
            })
        };
        let text = |nth: usize| format!("{nth:01000}");
        let count = BYTES_MAX / cost(&text(0));
        for nth in 0..count {
            tokens.add(&text(nth), 1, token());
        }
        tokens.add(&text(1), 1, token());
        assert!(tokens.find(&text(0), 1).is_some() && tokens.find(&text(0), 2).is_none());
        tokens.add(&text(count), 1, token());
        assert!(tokens.find(&text(2), 1).is_none());
        assert!([0, 1, 3, count].iter().all(|nth| tokens.find(&text(*nth), 1).is_some()));
    }
}
