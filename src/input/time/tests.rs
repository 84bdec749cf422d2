use super::*;

fn at(text: &str) -> DateTime<Utc> {
    DateTime::parse_from_rfc3339(text).unwrap().to_utc()
}

fn context() -> Context {
    Context { now: at("2031-03-15T18:00:00Z"), ..Context::default() }
}

fn assert_all(spellings: &str, expected: &str) {
    for text in spellings.split('|') {
        assert_eq!(parse_in(text, context()), Ok(at(expected)), "{text}");
    }
}

#[test]
fn every_spelling_gives_the_same_time() {
    assert_all(
        "2031-03-14T16:30:00Z|2031-03-14t16:30z|2031-03-14 16:30|2031-3-14T16:30:00.000| '2031-03-14 16:30:00+00'\r|\
         2031-03-14 22:00:00+05:30|2031-03-14T17:30:00+0100|2031-03-14 11:30:00 -05|2031-03-14 16:30:00 UTC|\
         2031-03-14 17:30 UTC+1|2031-03-14 11:30 GMT-5|2031-03-14 22:00 UTC+5:30|\
         2031-03-14 17:30 CET|2031-03-14 17:30 Europe/Paris|2031-03-14 17:30:00 +0100 CET|\
         2031-03-14T17:30+01:00[Europe/Paris]|2031-03-14T16:30Z[UTC]|20310314T163000Z|2031/03/14 16:30|\
         14.03.2031 16:30|3/14/2031, 4:30:00 PM|Fri, 14 Mar 2031 16:30:00 GMT|Fri Mar 14 09:30:00 PDT 2031|\
         March 14, 2031 at 4:30 pm|Fri Mar 14 2031 17:30:00 GMT+0100 (Central European Standard Time)|\
         1931272200|1931272200000|1931272200000000|@1931272200|yesterday 16:30|1d1h30m|25.5h ago|now-1530m",
        "2031-03-14T16:30:00Z",
    );
    assert_all("2031-03-14|20310314|14 March 2031|2031-03-14Z|Fri Mar 14 2031|yesterday", "2031-03-14T00:00:00Z");
    assert_all("2031-03-14T16:30:00.250|2031-03-14 16:30:00,25|1931272200.25|1931272200250", "2031-03-14T16:30:00.25Z");
    assert_all("now|NOW|0s", "2031-03-15T18:00:00Z");
}

#[test]
fn the_output_of_date_and_javascript_is_read_in_common_locales() {
    assert_all(
        "Fri Mar 14 17:30:00 2031 +0100|Fri Mar 14 17:30:00 2031 0100|Fri Mar 14 17:30:00 +0100 2031|\
         Fri Mar 14 04:30:00 PM UTC 2031|Fri 14 Mar 2031 04:30:00 PM UTC|Fri 14 Mar 16:30:00 GMT 2031|\
         Fri Mar 14 19:30:00 +03 2031|14/03/2031, 16:30:00|3/14/2031, 4:30:00\u{202f}PM|-1530m|now - 25.5h",
        "2031-03-14T16:30:00Z",
    );
    assert_all("2031-09-04 America/La_Paz|2031-09-04 EDT|Thu Sep  4 04:00:00 UTC 2031", "2031-09-04T04:00:00Z");
    // An abbreviation has a fixed offset, although the time zone database has a zone CET with summer time.
    assert_all("2031-07-01 01:00 CET|2031-07-01 02:00 Europe/Paris", "2031-07-01T00:00:00Z");
    assert_all("9999-12-31 23:59:59", "9999-12-31T23:59:59Z");
}

#[test]
fn a_plus_that_became_a_space_is_restored() {
    assert_all(
        "2031-03-14T17:30:00 01:00|2031-03-14 17:30:00.0 01|2031-03-14T17:30 0100|2031-03-14 17:30:00  01:00|\
         Fri Mar 14 2031 17:30:00 GMT 0100",
        "2031-03-14T16:30:00Z",
    );
}

#[test]
fn only_the_name_of_its_zone_may_follow_an_offset() {
    assert_all(
        "2031-03-14 22:00:00 +0530 IST|2031-03-14 19:30:00 +0300 +03|2031-03-14 17:30:00 +0100 CET m=+0.001|\
         2031-03-14T17:30+01:00[GMT+01:00]|2031-03-14 17:30 +01:00 Europe/Paris",
        "2031-03-14T16:30:00Z",
    );
    for words in
        ["-15 minutes", "-5 min", "+1 day", "10 minutes ago", "utc -1 h", "+0100 cet -2 days", "+01:00[cet] ago"]
    {
        let error = TimeError::LeftOver(words.to_owned());
        assert_eq!(parse_in(&format!("2031-03-14 05:00 {words}"), context()), Err(error));
    }
}

#[test]
fn the_context_supplies_the_zone() {
    let tokyo = Context { zone: FixedOffset::east_opt(9 * 3_600).unwrap(), ..context() };
    assert_eq!(parse_in("2031-03-14T09:00", tokyo), Ok(at("2031-03-14T00:00:00Z")));
    assert_eq!(parse_in("2031-03-14T09:00Z", tokyo), Ok(at("2031-03-14T09:00:00Z")));
    assert_eq!(parse_in("today", tokyo), Ok(at("2031-03-15T15:00:00Z")));
    assert_eq!(parse_in("@1931272200", tokyo), Ok(at("2031-03-14T16:30:00Z")));
}

#[test]
fn an_unclear_time_is_rejected_with_its_cause() {
    use TimeError::*;
    for (text, error) in [
        ("", Malformed),
        ("soon", Malformed),
        ("ü:ü", Malformed),
        ("-5", Malformed),
        ("2031-03-14 16", Clock),
        ("2031-03-14-16:30", Clock),
        ("20310314T163", Clock),
        ("2016-12-31 23:59:60", Clock),
        ("203103141630", Number),
        ("2031111", Number),
        ("03/04/31", Malformed),
        ("03/04/2031 CET", DayOrMonth),
        ("infinity", Malformed),
        ("03/04/2031", DayOrMonth),
        ("3.4.2031 10:00", DayOrMonth),
        ("31-03-14", Malformed),
        ("16:30:00", Clock),
        ("2031-02-30", Impossible),
        ("2031-03-14 25:00", Clock),
        ("2031-03-14 16:30 IST", Zone("IST".into())),
        ("2031-10-26 02:30 Europe/Paris", ClockChange),
        ("42", Number),
        ("12031-03-14", Malformed),
        ("9999-12-31T23:00:00-05:00", OutOfRange),
        ("2 months ago", Age(DurationError::Calendar)),
    ] {
        assert_eq!(parse_in(text, context()), Err(error), "{text}");
    }
}
