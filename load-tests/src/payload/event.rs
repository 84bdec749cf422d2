//! A payload that compresses as real ones do: the JSON event of a vehicle. Its values follow from its stamp, so it can be
//! checked byte by byte.

use std::io::Write;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{Stamp, take_number};

/// Appends the event, and pads it to `bytes` if it is shorter.
pub fn write(out: &mut Vec<u8>, &Stamp { lane, seq, due_us }: &Stamp, bytes: usize) {
    let mut rng = SmallRng::seed_from_u64(u64::from(lane) << 32 | u64::from(seq));
    let end = out.len() + bytes;
    // Writing to a vector cannot fail.
    let _ = write!(
        out,
        concat!(
            r#"{{"vehicle":"van-{}","sequence":{},"measuredAt":{},"kind":"{}","latitude":48.{:05},"longitude":11.{:05},"#,
            r#""heading":{},"fuelPercent":{},"tripId":"{:032x}","software":"7.3.1","network":"lte","depot":"south"#,
        ),
        lane,
        seq,
        due_us,
        ["moving", "parked", "loading"][rng.random_range(0..3)],
        rng.random_range(0..100_000),
        rng.random_range(0..100_000),
        rng.random_range(0..360),
        rng.random_range(0..100),
        rng.random::<u128>(),
    );
    out.resize(out.len().max(end.saturating_sub(2)), b' ');
    out.extend_from_slice(b"\"}");
}

/// Returns `None` if any byte differs from what [`write`] wrote.
pub fn read(raw: &[u8], bytes: usize) -> Option<Stamp> {
    let (lane, rest) = take_number(raw.strip_prefix(br#"{"vehicle":"van-"#)?)?;
    let (seq, rest) = take_number(rest.strip_prefix(br#"","sequence":"#)?)?;
    let (due_us, _) = take_number(rest.strip_prefix(br#","measuredAt":"#)?)?;
    let stamp = Stamp { lane: lane.try_into().ok()?, seq: seq.try_into().ok()?, due_us };
    let mut expected = Vec::with_capacity(raw.len());
    write(&mut expected, &stamp, bytes);
    (expected == raw).then_some(stamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAMP: Stamp = Stamp { lane: 999_999, seq: 2_400, due_us: 3_600_000_000 };

    #[test]
    fn an_event_is_a_json_object_of_the_requested_size_unless_that_is_too_small() {
        for (bytes, sizes) in [(64, 230..257), (256, 256..257), (1_000, 1_000..1_001)] {
            let mut out = b"before".to_vec();
            write(&mut out, &STAMP, bytes);
            let event = &out[6..];
            assert!(sizes.contains(&event.len()), "{} bytes instead of {bytes}", event.len());
            assert_eq!(serde_json::from_slice::<serde_json::Value>(event).unwrap()["vehicle"], "van-999999");
            assert_eq!(read(event, bytes), Some(STAMP));
        }
    }

    #[test]
    fn no_changed_byte_is_read_as_the_same_event() {
        let mut event = Vec::new();
        write(&mut event, &STAMP, 256);
        for nth in 0..event.len() {
            let mut changed = event.clone();
            changed[nth] ^= 1;
            assert_ne!(read(&changed, 256), Some(STAMP), "byte {nth}");
        }
    }
}
