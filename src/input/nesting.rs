//! Limits the nesting of payloads. Many JSON parsers are recursive, so one deep payload would fail a consumer's whole pop.
//!
//! `queen.checked_payload` applies the same limit to pushes from SQL.

const DEPTH_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("payload may be nested at most {DEPTH_MAX} levels deep")]
pub struct TooDeep;

/// Checks the depth of the arrays and objects in a valid JSON text.
pub fn check(json: &[u8]) -> Result<(), TooDeep> {
    // Counting is much faster than the scan below, and clears nearly every payload.
    let opens = |byte: &&u8| matches!(byte, b'[' | b'{');
    if json.len() <= 2 * DEPTH_MAX || json.iter().filter(opens).count() <= DEPTH_MAX {
        return Ok(());
    }
    let (mut bytes, mut depth, mut is_in_string) = (json.iter(), 0_usize, false);
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            b'[' | b'{' if depth == DEPTH_MAX => return Err(TooDeep),
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    Ok(())
}
