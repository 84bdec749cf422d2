//! Explains why a file that should hold a certificate or a private key has none.

/// Completes a sentence about a file without a valid PEM section of the `wanted` kind, such as "certificate".
pub fn explain_missing(content: &[u8], wanted: &str) -> String {
    let text = String::from_utf8_lossy(content);
    let label = text.split_once("-----BEGIN ").and_then(|(_, rest)| rest.split_once("-----")).map(|(label, _)| label);
    // In a damaged file, the text after BEGIN could be part of a key, which must not be printed.
    let label = label.filter(|label| label.chars().all(|c| c.is_ascii_uppercase() || c == ' '));
    let cause = match label {
        _ if text.trim().is_empty() => "it is empty".to_owned(),
        None => "it has no -----BEGIN line; convert a DER or PKCS #12 file with openssl".to_owned(),
        Some(label) if !label.to_lowercase().ends_with(wanted) => format!("it begins with a section of type {label}"),
        Some(_) if text.contains("ENCRYPTED") => "it is encrypted; remove the password with openssl pkey".to_owned(),
        Some(_) => "it is cut off or damaged".to_owned(),
    };
    format!("contains no valid PEM {wanted}: {cause}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mistake_is_named() {
        for (content, wanted, cause) in [
            ("\n", "certificate", "empty"),
            ("0\u{2}", "certificate", "DER"),
            ("-----BEGIN CERTIFICATE REQUEST-----", "certificate", "type CERTIFICATE REQUEST"),
            ("-----BEGIN CERTIFICATE-----", "private key", "type CERTIFICATE"),
            ("-----BEGIN CERTIFICATE-----", "certificate", "cut off"),
        ] {
            assert!(explain_missing(content.as_bytes(), wanted).contains(cause), "{content}");
        }
    }
}
