use std::io::{self, Cursor, Read};

use super::csv::Options;
use super::{Format, read};

/// Returns one byte per read, so that every value crosses the end of the buffer.
struct Trickle(Cursor<Vec<u8>>);

impl Read for Trickle {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.read(&mut out[..1])
    }
}

/// Parses `source`, and returns each record as `line:json`, followed by the error message if parsing failed.
fn outcome(source: Box<dyn Read + Send>, format: &Format) -> Vec<String> {
    let (mut records, mut found) = (read(source, format), Vec::new());
    loop {
        match records.next_record() {
            Ok(Some(record)) => found.push(format!("{}:{}", record.line, record.json)),
            Ok(None) => return found,
            Err(error) => return [found, vec![error.to_string()]].concat(),
        }
    }
}

/// Parses `text` in every encoding, line-end style and buffering, asserts that the results agree, and returns them.
#[track_caller]
fn records(text: &str, format: &Format) -> Vec<String> {
    let clean = outcome(Box::new(Cursor::new(text.to_owned())), format);
    for line_end in ["\n", "\r\n", "\r"] {
        let text = text.replace('\n', line_end);
        let marked = format!("\u{feff}{text}");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for bytes in [text.into_bytes(), marked.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
        {
            assert_eq!(outcome(Box::new(Cursor::new(bytes.clone())), format), clean, "{bytes:?}");
            assert_eq!(outcome(Box::new(Trickle(Cursor::new(bytes.clone()))), format), clean, "{bytes:?}");
        }
    }
    clean
}

#[track_caller]
fn assert_rejected(text: &str, format: &Format, good: usize, words: &[&str]) {
    let found = records(text, format);
    assert_eq!(found.len(), good + 1, "{text}: {found:?}");
    assert!(found[good].starts_with("line ") && words.iter().all(|word| found[good].contains(word)), "{found:?}");
}

fn csv() -> Format {
    Format::Csv(Options::default())
}

#[test]
fn json_values_keep_their_text_and_lose_only_their_indentation() {
    let text =
        "{\"b\": 1.10, \"a\": 1e999}\n\n -0.50 \n{\n  \"é \\\" \\\\\": [\n\t100000000000000000001\n  ]\n}{}\nnull\n12";
    let indented = r#"4:{"é \" \\":[100000000000000000001]}"#;
    let expected = [r#"1:{"b": 1.10, "a": 1e999}"#, "3:-0.50", indented, "8:{}", "9:null", "10:12"];
    assert_eq!(records(text, &Format::Json), expected);
    assert_eq!(records("[\n1,\n2\n]\n\u{1a}", &Format::Json), ["1:[1,2]"]);
}

#[test]
fn arrays_are_split_into_their_elements() {
    let text = "[1.0,\"a,]\" ,\n  {\n    \"k\": [2, 3]\n  },-7]\n[ ]\n[[true]]";
    assert_eq!(records(text, &Format::Each), ["1:1.0", "1:\"a,]\"", "2:{\"k\":[2,3]}", "4:-7", "6:[true]"]);
}

#[test]
fn invalid_json_is_reported_with_its_line() {
    for (text, format, good, words) in [
        ("1\n404 not found\n", Format::Json, 1, &["line 2", "not valid JSON"][..]),
        ("2026-12-25\n", Format::Json, 0, &["line 1"]),
        ("1 2\n", Format::Json, 0, &["line 1"]),
        ("{},\n{}\n", Format::Json, 0, &["line 1", "','"]),
        ("{}\n{\"a\":1\n{}\n", Format::Json, 1, &["line 2", "on line 3"]),
        ("\n{\n\"a\": 1,\n\"b\": oops\n}\n", Format::Json, 0, &["line 2", "on line 4", "`\"b\": o`"]),
        ("{\"items\": []}", Format::Each, 0, &["expects a JSON array"]),
        ("[1,\n2", Format::Each, 2, &["line 2", "closing bracket"]),
        ("[1,\n]", Format::Each, 1, &["line 2", "trailing comma"]),
        ("[1\n2]", Format::Each, 1, &["line 2", "expected ','"]),
        ("[1,", Format::Each, 1, &["line 1", "not valid JSON"]),
    ] {
        assert_rejected(text, &format, good, words);
    }
}

#[test]
fn records_before_an_invalid_byte_are_returned() {
    for format in [Format::Json, Format::Text] {
        let found = outcome(Box::new(&b"1\n\"M\xfcller\"\n3\n"[..]), &format);
        assert!(found.len() == 2 && found[1].contains("line 2 is not valid UTF-8"), "{found:?}");
    }
}

#[test]
fn lines_of_text_keep_their_spaces_and_inner_carriage_returns() {
    assert_eq!(
        records(" a \n\n\"ü\"\t\n \nz", &Format::Text),
        [r#"1:" a ""#, r#"3:"\"ü\"\t""#, r#"4:" ""#, r#"5:"z""#]
    );
    let progress = outcome(Box::new(&b"a\r\n10%\r20%\r\nb\r\r\n"[..]), &Format::Text);
    assert_eq!(progress, [r#"1:"a""#, r#"2:"10%\r20%""#, r#"3:"b\r""#]);
}

#[test]
fn usual_forms_of_csv_give_the_same_objects() {
    for text in [
        "zip,city\n007,Köln\n1.50,\n",
        "zip;city\n007;Köln\n1.50;",
        "zip\tcity\n007\tKöln\n1.50\t\n",
        "zip|city\n007|Köln\n1.50|\n",
        "sep=:\nzip:city\n007:Köln\n1.50:\n",
        "\"sep=;\"\nzip;city\n007;Köln\n1.50;\n",
        "#TYPE Address\n\"zip\",\"city\"\n\"007\",\"Köln\"\n\"1.50\",\"\"\n",
        " zip , city\n007 , \"Köln\" \n1.50, \n",
        "\n,,,\nzip,city,,\n\n007,Köln,,\n,,,\n1.50,\n\n\u{1a}",
    ] {
        let found = records(text, &csv());
        let objects: Vec<&str> = found.iter().map(|record| record.split_once(':').unwrap().1).collect();
        assert_eq!(objects, [r#"{"zip":"007","city":"Köln"}"#, r#"{"zip":"1.50","city":""}"#], "{text}");
    }
}

#[test]
fn csv_fields_can_contain_separators_quotes_and_line_ends() {
    let found = records("a,b\n\"x,\"\"y\"\"\n\nz\", 5\" pipe\n1;2,3\n", &csv());
    assert_eq!(found, [r#"2:{"a":"x,\"y\"\n\nz","b":" 5\" pipe"}"#, r#"5:{"a":"1;2","b":"3"}"#]);
    assert_eq!(records("name;price, net\nink;2\n", &csv()), [r#"2:{"name":"ink","price, net":"2"}"#]);
    assert_eq!(records("name\n\"a,b\"\n", &csv()), [r#"2:{"name":"a,b"}"#]);
    assert!(records("a,b\n", &csv()).is_empty() && records("", &csv()).is_empty());
}

#[test]
fn ambiguous_csv_is_rejected_and_an_option_resolves_it() {
    let (two_separators, title, no_header) = ("a;b,c\n1;2,5\n", "Orders\na;b,c\n1;2\n", "1;2\n");
    for (text, good, words) in [
        (two_separators, 0, &["line 1", "--separator"][..]),
        (title, 0, &["line 2", "--skip-lines"]),
        ("Orders,,\nMarch,,\na,b,c\n", 1, &["line 3", "title", "--skip-lines 2"]),
        ("Orders, March\na,b,c\n", 0, &["title", "--skip-lines 1"]),
        ("Orders, March; all\na,b,c\n", 0, &["title", "--skip-lines 1"]),
        ("Customers\nEmail\na@example.com\n", 0, &["line 1", "title"]),
        ("Our cities\n\ncity\nKöln\n", 0, &["line 1", "title"]),
        (no_header, 0, &["line 1", "--columns"]),
        ("a,b\n1,2\n3,\"open\n4,5\n", 1, &["line 3", "no closing quote"]),
        ("a,b\n1,\"say \\\"hi\\\"\"\n", 0, &["line 2", "after a closing quote"]),
        ("a,b\n1,2\nTotal\n", 1, &["line 3", "is 1", "has 2"]),
        ("a,b\n1,2,3\n", 0, &["line 2", "is 3"]),
        ("a,b\n1,2\na,b\n", 1, &["line 3", "repeated"]),
        ("a, a\n1,2\n", 0, &["line 1", "\"a\""]),
        ("a,,b\n0,1,2\n", 0, &["line 2", "column 2"]),
        (",index\n0,2\n", 0, &["line 2", "column 1"]),
        ("a,b\n1,\"open\n2,\"x\"\n", 0, &["line 2", "after a closing quote"]),
        ("a,b\n1,\"ends with \"\"\n", 0, &["line 2", "no closing quote"]),
    ] {
        assert_rejected(text, &csv(), good, words);
    }
    let with = |text, options| records(text, &Format::Csv(options));
    let separator = Options { separator: Some(';'), ..Options::default() };
    assert_eq!(with(two_separators, separator), [r#"2:{"a":"1","b,c":"2,5"}"#]);
    assert_eq!(with(title, Options { skip_lines: Some(1), ..Options::default() }), [r#"3:{"a":"1","b,c":"2"}"#]);
    let columns = Options { columns: vec!["x".to_owned(), "y".to_owned()], ..Options::default() };
    assert_eq!(with(no_header, columns), [r#"1:{"x":"1","y":"2"}"#]);
}

#[test]
fn quotes_may_have_spaces_around_them() {
    let found = records("a,b,c\n \"x, \" , \"\"\"y\n\"\"\n\",\"\"  \n", &csv());
    assert_eq!(found, [r#"2:{"a":"x, ","b":"\"y\n\"\n","c":""}"#]);
}

#[test]
fn the_unnamed_first_column_of_pandas_and_r_is_the_index() {
    for text in [",city\n0,Bonn\n", "\"\",\"city\"\n\"0\",\"Bonn\"\n"] {
        assert_eq!(records(text, &csv()), [r#"2:{"index":"0","city":"Bonn"}"#]);
    }
    assert_eq!(records(",city\n,Bonn\n", &csv()), [r#"2:{"city":"Bonn"}"#]);
}

#[test]
fn a_header_that_looks_like_data_needs_a_confirmation() {
    for (header, sign) in [
        ("ann;2031-03-14T16:30:00Z", "timestamp"),
        ("ann;03/04/2031 10:00", "timestamp"),
        ("ann;2031-03-14", "timestamp"),
        ("ann;1931272200", "timestamp"),
        ("ann;f47ac10b-58cc-4372-a567-0e02b2c3d479", "UUID"),
        ("ann;19.99", "decimal fraction"),
        ("ann;-0.5", "decimal fraction"),
        ("ann;\"1,5\"", "decimal fraction"),
        ("-1;2", "number"),
        (";2", "number"),
    ] {
        let text = format!("{header}\nx;y\n");
        assert_rejected(&text, &csv(), 0, &["line 1", sign, "--columns", "--has-header"]);
        let confirmed = records(&text, &Format::Csv(Options { has_header: true, ..Options::default() }));
        assert!(confirmed.len() == 1 && confirmed[0].starts_with("2:{"), "{confirmed:?}");
    }
    let found = records("Country,2019,2020,today,15m,No.,Inf.\nPeru,1,2,3,4,5,6\n", &csv());
    assert!(found[0].starts_with(r#"2:{"Country":"Peru","2019":"1""#), "{found:?}");
}

#[test]
fn records_are_returned_before_the_input_ends() {
    for (start, filler, format) in [
        ("{}\n", b'\n', Format::Json),
        ("[1,", b' ', Format::Each),
        ("a\n", b'\n', Format::Text),
        ("a,b\n1,2\n", b'\n', csv()),
    ] {
        let endless = start.as_bytes().chain(io::repeat(filler));
        assert!(read(Box::new(endless), &format).next_record().unwrap().is_some(), "{start}");
    }
}
