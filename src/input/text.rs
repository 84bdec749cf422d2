//! Decodes text files as editors and shells save them: UTF-8, or UTF-16 with a byte order mark, with any line
//! ends. Other encodings are rejected, because the same byte is a different letter in each legacy code page.

use std::borrow::Cow;
use std::io::{self, BufRead, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

const CHUNK_BYTES: usize = 1 << 18;

/// An error from decoding text. Line numbers start at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    #[error("line {line} is not valid {encoding}; the text is cut off or in another encoding, so save it as UTF-8")]
    Invalid { line: usize, encoding: &'static str },
    /// The first bytes are the signature of another format.
    #[error("the input is {0}, but UTF-8 or UTF-16 text is expected")]
    Format(&'static str),
    #[error("the input has a NUL byte, so it is binary, or UTF-16 without a byte order mark; save it as UTF-8")]
    Nul,
}

/// Returns the encoding of a text that begins with `start`, and the length of its byte order mark.
fn encoding_of(start: &[u8]) -> Result<(&'static Encoding, usize), TextError> {
    match start {
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => Err(TextError::Format("UTF-32")),
        [0x1F, 0x8B, ..] => Err(TextError::Format("compressed with gzip")),
        [b'P', b'K', 3, 4, ..] => Err(TextError::Format("a ZIP archive or an Excel workbook")),
        _ => Ok(Encoding::for_bom(start).unwrap_or((UTF_8, 0))),
    }
}

/// UTF-16 without a byte order mark is often valid UTF-8, and only its NUL bytes show that it would be misread.
fn refuse_nul(encoding: &'static Encoding, bytes: &[u8]) -> Result<(), TextError> {
    if encoding == UTF_8 && bytes.contains(&0) { Err(TextError::Nul) } else { Ok(()) }
}

/// Decodes a whole buffer and removes its leading byte order marks. Line ends are unchanged, and UTF-8 is not copied.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    let (encoding, mark) = encoding_of(bytes)?;
    refuse_nul(encoding, bytes)?;
    let marks = bytes.chunks(mark.max(1)).take_while(|chunk| *chunk == &bytes[..mark]).count();
    encoding.decode_without_bom_handling_and_without_replacement(&bytes[marks * mark..]).ok_or_else(|| {
        let line = Reader::new(bytes).bytes().map_while(Result::ok).filter(|byte| *byte == b'\n').count() + 1;
        TextError::Invalid { line, encoding: encoding.name() }
    })
}

/// Reads a whole text file as [`Reader`] does: the result has LF line ends and no byte order mark.
pub fn read_file(path: &std::path::Path) -> io::Result<String> {
    io::read_to_string(Reader::new(std::fs::File::open(path)?))
}

/// Turns a stream of text into UTF-8 with LF line ends. It removes a byte order mark at the start of any line, because
/// concatenated files have several.
///
/// The reader never waits for more input while it has text to return. It returns all text before an invalid byte, and
/// then an error that wraps a [`TextError`]. It returns nothing of a chunk with a NUL byte.
pub struct Reader<R> {
    source: io::BufReader<R>,
    decoder: Option<Decoder>,
    /// Bytes that were read but not yet decoded.
    raw: Vec<u8>,
    text: String,
    consumed: usize,
    /// The last character that was decoded.
    previous: char,
    /// Whether a lone carriage return counts as a line end. If `None`, the input's first line end decides this.
    cr_ends_line: Option<bool>,
    line: usize,
    /// Set when the source has ended, or has had an invalid byte.
    end: Option<Result<(), TextError>>,
}

impl<R: Read> Reader<R> {
    /// Wraps a file, standard input or a byte slice. The reader does its own buffering.
    pub fn new(source: R) -> Reader<R> {
        Reader {
            source: io::BufReader::with_capacity(CHUNK_BYTES, source),
            decoder: None,
            raw: Vec::new(),
            text: String::new(),
            consumed: 0,
            previous: '\n',
            cr_ends_line: Some(true),
            line: 1,
            end: None,
        }
    }

    /// Keeps carriage returns (CR) in the output, unless the input's first line ends with a lone CR. Use this when a CR
    /// inside a line is data, as in the log of a progress bar. The caller must then strip the CR of each CRLF.
    pub fn keeping_inner_cr(self) -> Reader<R> {
        Reader { cr_ends_line: None, ..self }
    }

    fn decode_chunk(&mut self) -> io::Result<()> {
        let length = self.source.fill_buf()?.len();
        self.raw.extend_from_slice(self.source.buffer());
        self.source.consume(length);
        // Wait for four bytes to detect the encoding, unless a complete short line such as "1\n" has arrived.
        let is_short = self.raw.len() < 4 && length > 0 && !matches!(self.raw[..], [1..0x80, .., b'\n' | b'\r']);
        if self.decoder.is_none() && !is_short {
            self.decoder = Some(encoding_of(&self.raw).map_err(io::Error::other)?.0.new_decoder_without_bom_handling());
        }
        let Some(decoder) = &mut self.decoder else { return Ok(()) };
        if let Err(error) = refuse_nul(decoder.encoding(), &self.raw) {
            self.end = Some(Err(error));
            return Ok(());
        }
        let mut text = String::with_capacity(self.raw.len() * 2 + 8);
        let (result, _) = decoder.decode_to_string_without_replacement(&self.raw, &mut text, length == 0);
        self.raw.clear();
        for c in text.chars() {
            if c == '\n' || self.previous == '\r' {
                self.cr_ends_line.get_or_insert(c != '\n');
            }
            match (self.previous, c) {
                (_, '\r') if self.cr_ends_line == Some(false) => {
                    self.text.push(c);
                    // This CR is data. Record a space as the previous character, so that a following LF is not dropped.
                    self.previous = ' ';
                    continue;
                }
                ('\r', '\n') => {}
                ('\r' | '\n', '\u{feff}') => continue,
                (_, '\r' | '\n') => {
                    self.text.push('\n');
                    self.line += 1;
                }
                _ => self.text.push(c),
            }
            self.previous = c;
        }
        self.end = match result {
            DecoderResult::InputEmpty => (length == 0).then_some(Ok(())),
            _ => Some(Err(TextError::Invalid { line: self.line, encoding: decoder.encoding().name() })),
        };
        Ok(())
    }
}

impl<R: Read> BufRead for Reader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.text.len() {
            if let Some(end) = self.end {
                return end.map(|()| &[][..]).map_err(io::Error::other);
            }
            self.text.clear();
            self.consumed = 0;
            self.decode_chunk()?;
        }
        Ok(&self.text.as_bytes()[self.consumed..])
    }

    fn consume(&mut self, amount: usize) {
        self.consumed = (self.consumed + amount).min(self.text.len());
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(out)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: &str = "{\"name\":\"Zoë 🦀\"}\n\n{\"name\":\"李\"}\n";

    /// Returns one byte per read, so that every character and line end is split.
    struct Trickle<'a>(&'a [u8]);

    impl Read for Trickle<'_> {
        fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut out[..1])
        }
    }

    fn encodings(text: &str) -> [Vec<u8>; 3] {
        let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
        [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
    }

    #[test]
    fn every_encoding_and_line_end_gives_the_same_text() {
        for (mark, line_end) in ["", "\u{feff}", "\u{feff}\u{feff}"]
            .into_iter()
            .flat_map(|mark| ["\n", "\r\n", "\r"].map(|end| (mark, end)))
        {
            let saved = CLEAN.replace('\n', line_end);
            for bytes in encodings(&format!("{mark}{saved}")).into_iter().take(if mark.is_empty() { 1 } else { 3 }) {
                assert_eq!(decode(&bytes).unwrap(), saved);
                assert_eq!(io::read_to_string(Reader::new(Trickle(&bytes))).unwrap(), CLEAN, "{bytes:?}");
                assert_eq!(io::read_to_string(Reader::new(&bytes.repeat(2)[..])).unwrap(), CLEAN.repeat(2));
            }
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn a_stream_returns_the_lines_before_an_invalid_byte() {
        let bytes = b"one\r\ntwo\rcaf\xE9 au lait\n";
        let error = TextError::Invalid { line: 3, encoding: "UTF-8" };
        assert_eq!(decode(bytes), Err(error));
        let mut lines = Reader::new(&bytes[..]).lines().map(|line| line.map_err(|error| error.to_string()));
        let expected = [Ok("one".to_owned()), Ok("two".to_owned()), Err(error.to_string())];
        assert_eq!([(); 3].map(|()| lines.next().unwrap()), expected);
    }

    #[test]
    fn utf16_without_a_byte_order_mark_gives_no_text() {
        for text in ["door\r\nopen\r\n", "дверь\r\nоткрыта\r\n"] {
            for bytes in &encodings(text)[1..] {
                assert_eq!(decode(bytes), Err(TextError::Nul));
                assert_eq!(Reader::new(&bytes[..]).fill_buf().unwrap_err().to_string(), TextError::Nul.to_string());
            }
        }
    }

    #[test]
    fn a_short_line_is_returned_without_another_read() {
        let mut reader = Reader::new(b"1\n".chain(&b"2\n"[..]));
        assert_eq!(reader.fill_buf().unwrap(), b"1\n");
    }

    #[test]
    fn truncated_text_and_other_formats_are_named() {
        for (bytes, error) in [
            (&b"a\n\xC3"[..], TextError::Invalid { line: 2, encoding: "UTF-8" }),
            (b"\xFF\xFEa\0\n\0b", TextError::Invalid { line: 2, encoding: "UTF-16LE" }),
            (b"\xFF\xFE\x3D\xD8a\0", TextError::Invalid { line: 1, encoding: "UTF-16LE" }),
            (b"\xFF\xFE\0\0a\0\0\0", TextError::Format("UTF-32")),
            (b"\x1F\x8B\x08\0", TextError::Format("compressed with gzip")),
        ] {
            assert_eq!(decode(bytes), Err(error));
            assert_eq!(io::read_to_string(Reader::new(bytes)).unwrap_err().to_string(), error.to_string());
        }
    }
}
