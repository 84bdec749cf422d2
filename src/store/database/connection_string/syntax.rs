//! Parses the two forms of a libpq connection string: the URL and the list of `keyword=value` pairs.
//!
//! Error messages never quote the input, because any part of a malformed string could be the password.

use percent_encoding::percent_decode_str;

use super::SettingError;

/// Keywords and values, in the order of the text.
pub(super) type Pairs = Vec<(String, String)>;

/// The URL without its scheme, or `None` if the text is not a PostgreSQL URL.
pub(super) fn without_scheme(text: &str) -> Option<&str> {
    text.strip_prefix("postgresql://").or_else(|| text.strip_prefix("postgres://"))
}

/// Reads `[user[:password]@][host[:port][,...]][/dbname][?keyword=value[&...]]`. Unlike in a web address,
/// `+` and `#` are ordinary characters.
pub(super) fn url(text: &str) -> Result<Pairs, SettingError> {
    // A URL from a secret store often ends in a line break.
    let text = text.trim_end().replace(['\t', '\r', '\n'], "");
    let (credentials, rest) = split_credentials(&text);
    let (rest, query) = split(rest, '?');
    let (servers, database) = split(rest, '/');
    let (user, password) = split(credentials, ':');
    let (hosts, ports): (Vec<&str>, Vec<&str>) = servers.split(',').map(host_and_port).collect::<Result<_, _>>()?;
    let (hosts, ports) = (hosts.join(","), ports.join(","));

    let mut pairs = Pairs::new();
    for (keyword, value) in
        [("user", user), ("password", password), ("host", &hosts), ("port", &ports), ("dbname", database)]
    {
        if !value.is_empty() {
            pairs.push((keyword.to_owned(), decode(value)?));
        }
    }
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        if !pair.contains('=') && super::keywords::concerns_security(pair) {
            return Err(SettingError::new(
                "the URL",
                "has a TLS parameter without a value; write it as sslmode=require",
            ));
        }
        // Ignore any other parameter without `=`. It may be part of a password, and the warning about unknown keywords would
        // print it.
        let (keyword, value) = pair.split_once('=').unwrap_or_default();
        pairs.push((decode(keyword)?, decode(value)?));
    }
    Ok(pairs)
}

fn split(text: &str, separator: char) -> (&str, &str) {
    text.split_once(separator).unwrap_or((text, ""))
}

/// Splits at the `@` that ends the user name and password. A password may contain `?` and `@`, and the query may contain `@`.
fn split_credentials(text: &str) -> (&str, &str) {
    let before_path = split(text, '/').0;
    let Some((before, after)) = before_path.split_once('@') else { return ("", text) };
    let (servers, query) = split(before, '?');
    let has_numeric_port =
        |server| host_and_port(server).is_ok_and(|(_, port)| port.bytes().all(|b| b.is_ascii_digit()));
    if query.contains('=') && servers.split(',').all(has_numeric_port) {
        return ("", text);
    }
    let end = before.len() + split(after, '?').0.rfind('@').map_or(0, |at| at + 1);
    (&text[..end], &text[end + 1..])
}

fn host_and_port(server: &str) -> Result<(&str, &str), SettingError> {
    let Some(bracketed) = server.strip_prefix('[') else { return Ok(split(server, ':')) };
    match bracketed.split_once(']') {
        Some((host, "")) if !host.is_empty() => Ok((host, "")),
        Some((host, port)) if !host.is_empty() && port.starts_with(':') => Ok((host, &port[1..])),
        _ => Err(SettingError::new("host", "must have the form [address] or [address]:port for IPv6")),
    }
}

fn decode(text: &str) -> Result<String, SettingError> {
    let decoded = percent_decode_str(text).decode_utf8().ok().filter(|decoded| !decoded.contains('\0'));
    let invalid = || SettingError::new("the URL", "contains %00, or percent-encoded bytes that are not UTF-8");
    decoded.map(String::from).ok_or_else(invalid)
}

/// Reads `keyword = value` pairs that are separated by spaces. A value may be in single quotes, and `\` escapes a character.
pub(super) fn keywords(text: &str) -> Result<Pairs, SettingError> {
    let mut pairs = Pairs::new();
    let mut rest = text.trim_ascii_start();
    while !rest.is_empty() {
        let invalid = |problem| SettingError::new(format!("setting number {}", pairs.len() + 1), problem);
        let (keyword, value) = rest
            .split_once('=')
            .map(|(keyword, value)| (keyword.trim_ascii_end(), value.trim_ascii_start()))
            .filter(|(keyword, _)| keyword.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_'))
            .ok_or_else(|| invalid("must have the form keyword=value; put a value with spaces in single quotes"))?;
        let is_quoted = value.starts_with('\'');
        let mut characters = value[usize::from(is_quoted)..].chars();
        let mut value = String::new();
        loop {
            match characters.next() {
                Some('\\') => value.extend(characters.next()),
                Some('\'') if is_quoted => break,
                Some(character) if is_quoted || !character.is_ascii_whitespace() => value.push(character),
                None if is_quoted => return Err(invalid("has no closing quote")),
                _ => break,
            }
        }
        rest = characters.as_str().trim_ascii_start();
        pairs.push((keyword.to_owned(), value));
    }
    Ok(pairs)
}
