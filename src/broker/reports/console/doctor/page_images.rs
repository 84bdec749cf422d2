//! Reports an external server whose checkpoints are too frequent for its traffic.
//!
//! The first change to a page after a checkpoint writes the whole page to the WAL. In a wide queue with a long history,
//! nearly every message changes a page of its own.

use super::{Finding, MIB, Severity, finding, unless};
use crate::store::inspect::doctor::PageImages;

/// From here on, the images are about half of the WAL of small messages.
const IMAGES_PER_MESSAGE_MAX: f64 = 0.2;
/// A server with little traffic has many images for each message too, but they do no harm.
const IMAGES_PER_SECOND_MIN: f64 = 20.0;
/// Fewer messages say little, and the images may belong to another database of the server.
const MESSAGES_MIN: f64 = 10_000.0;

/// The counts cover the server's whole past, so the warning ends when the settings leave nothing to improve.
pub(super) fn check(wal: &PageImages, max_wal_size: i64) -> Finding {
    let (images, what) = (wal.images as f64, "page images");
    if wal.messages < MESSAGES_MIN {
        return finding(what, Severity::Good, "too few messages to tell".to_owned(), "");
    }
    let remedies = [
        (max_wal_size < 16_384 * MIB).then_some("max_wal_size = 16GB"),
        (wal.checkpoint_seconds < 900).then_some("checkpoint_timeout = 15min"),
        (!wal.is_compressed).then_some("wal_compression = lz4"),
    ];
    let remedies: Vec<&str> = remedies.into_iter().flatten().collect();
    let are_many = images > IMAGES_PER_MESSAGE_MAX * wal.messages && images > IMAGES_PER_SECOND_MIN * wal.seconds;
    let advice = format!(
        "Set {} in PostgreSQL. After each checkpoint, the first change to a page writes all of it to the WAL. \
         Rarer checkpoints need more disk space, and lengthen the recovery after a crash.",
        remedies.join(", ")
    );
    let found = format!("{:.2} per message in the server's WAL", images / wal.messages);
    finding(what, unless(!are_many || remedies.is_empty(), Severity::Doubtful), found, &advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_server_gets_advice_and_only_for_the_settings_that_are_low() {
        let busy = PageImages {
            images: 900_000,
            messages: 1e6,
            seconds: 3_600.0,
            checkpoint_seconds: 900,
            is_compressed: true,
        };
        assert!(check(&busy, 1_024 * MIB).advice.starts_with("Set max_wal_size = 16GB in"));
        assert_eq!(check(&busy, 16_384 * MIB).verdict, Severity::Good);
        for harmless in [PageImages { seconds: 1e6, ..busy.clone() }, PageImages { messages: 1e7, ..busy }] {
            assert_eq!(check(&harmless, 1_024 * MIB).verdict, Severity::Good);
        }
    }
}
