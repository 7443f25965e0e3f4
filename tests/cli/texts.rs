//! How the command reads times, and writes errors, figures and the text of users.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use logstead::shell::failure::Failure;
use logstead::shell::output::{count, is_plain, json_text, size, text};
use logstead::shell::when::{Point, Times, time};
use logstead::{Error, ErrorKind};

#[test]
fn advice_for_programs_becomes_a_command_or_is_left_out() {
    let (topic, path) = (|| "t".to_owned(), || std::path::PathBuf::from("data"));
    for (kind, end) in [
        (ErrorKind::TooManyOpenFiles { path: path() }, "\"ulimit -n\""),
        (ErrorKind::TransactionsInCopy { path: path() }, "try again, or stop that program"),
        (ErrorKind::ReadOnly { path: path() }, "or work in a copy"),
        (
            ErrorKind::Poisoned { topic: topic(), partition: 0, from: 0, why: topic() },
            "recovers the partition",
        ),
        (
            ErrorKind::UnpackedTooLarge { file: path(), position: 0, needed: 2, limit: 1 },
            "only 1 are allowed",
        ),
    ] {
        let text = Failure::from(Error::from(kind)).to_string();
        assert!(text.ends_with(end) && !text.contains("::"), "{text}");
    }
}

fn at(text: &str) -> Result<i64, String> {
    let zone = TimeZone::fixed(jiff::tz::offset(2));
    time(text, Timestamp::from_millisecond(1_700_000_000_000).unwrap(), &zone)
}

#[test]
fn times_are_read_as_people_type_them() {
    for (text, ms) in [
        ("1970-01-02", 22 * 3_600_000),
        ("1970-01-01 15:04", 13 * 3_600_000 + 240_000),
        ("1970-01-01T15:04:05.5", 13 * 3_600_000 + 245_500),
        ("1970-01-01T00:00:01Z", 1_000),
        ("1970-01-01 01:00:00+01:00", 0),
        ("-2h", 1_700_000_000_000 - 7_200_000),
        ("-1d", 1_700_000_000_000 - 86_400_000),
        ("15 minutes ago", 1_700_000_000_000 - 900_000),
    ] {
        assert_eq!(at(text), Ok(ms), "{text}");
    }
    for text in ["", "yesterday", "2026-13-01", "01/02/2026", "2h", "2026-03-14 10-15", "2026-03-14T10-05"] {
        assert!(at(text).is_err(), "{text}");
    }
}

#[test]
fn a_time_with_a_zone_is_read_in_it_and_one_that_names_no_single_moment_is_refused() {
    assert_eq!(at("1970-01-01 10:00[+09:00]"), Ok(3_600_000));
    assert_eq!(at("1970-01-01T10:00+09:00[+09:00]"), Ok(3_600_000));
    for text in ["1970-01-01 10:00[Asia/Tokio]", "1970-01-01T10:00+01:00[+09:00]"] {
        assert!(at(text).is_err(), "{text}");
    }
    let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
    let in_zone = |text| time(text, Timestamp::UNIX_EPOCH, &zone);
    for text in ["2026-10-25 02:30", "2026-03-29 02:30"] {
        assert!(in_zone(text).unwrap_err().contains("offset from UTC"), "{text}");
    }
    assert!(in_zone("2026-10-25 03:30").is_ok() && in_zone("2026-10-25 02:30+01:00").is_ok());
}

#[test]
fn digits_are_an_offset() {
    assert_eq!("17".parse(), Ok(Point::Offset(17)));
    assert!("99999999999999999999".parse::<Point>().is_err());
}

#[test]
fn a_number_beyond_the_end_is_refused_if_it_can_be_a_time() {
    for (number, time) in [
        (2024, "2024-01-01T00:00:00"),
        (202_402, "2024-02-01T00:00:00"),
        (19_991_231, "1999-12-31T00:00:00"),
        (2_024_010_112, "2024-01-01T12:00:00"),
        (202_401_011_230, "2024-01-01T12:30:00"),
        (20_240_101_123_059, "2024-01-01T12:30:59"),
        (20_240_101_123_059_999, "2024-01-01T12:30:59"),
        (1_700_000_000, "2023-11-14T22:13:20Z"),
        (1_700_000_000_123, "2023-11-14T22:13:20Z"),
        (1_700_000_000_123_456, "2023-11-14T22:13:20Z"),
        (1_700_000_000_123_456_789, "2023-11-14T22:13:20Z"),
    ] {
        assert!(Point::Offset(number).check("t", 10).unwrap_err().contains(time), "{number}");
        assert!(matches!(time.parse(), Ok(Point::Time(_))), "{time}");
        assert_eq!(Point::Offset(number).check("t", number), Ok(()));
    }
    for number in [11, 3_000, 20_240, 202_413, 999_999_999, 1_000_000_000, i32::MAX.into(), i64::MAX] {
        assert_eq!(Point::Offset(number).check("t", 10), Ok(()), "{number}");
    }
}

#[test]
fn a_timestamp_that_is_no_date_is_shown_as_a_number() {
    assert_eq!(Times(TimeZone::UTC).show(1_700_000_000_123), "2023-11-14 22:13:20.123");
    assert_eq!(Times(TimeZone::UTC).show_seconds(1_700_000_000_123), "2023-11-14 22:13:20");
    assert_eq!(Times(TimeZone::UTC).show(-1), "-1");
    assert_eq!(Times(TimeZone::UTC).show(i64::MAX), i64::MAX.to_string());
}

#[test]
fn text_of_users_can_not_control_the_terminal() {
    assert!((0..=255).all(|byte| is_plain(&[b'a', byte]) == matches!(byte, b' '..=b'~')));
    assert_eq!(text(b"2 apples"), "2 apples");
    assert_eq!(text("größe 返".as_bytes()), "größe 返");
    assert_eq!(text(b"\x1b[31mred\x07\r\n"), "\\u{1b}[31mred\\u{7}\\r\\n");
    assert_eq!(text("\u{9b}2J".as_bytes()), "\\u{9b}2J");
    assert_eq!(text("a\u{202e}b\u{2067} שלום".as_bytes()), "a\\u{202e}b\\u{2067} שלום");
    assert_eq!(json_text("[\n\"a\u{202e}€\"]"), "[\n\"a\\u202e€\"]");
    assert_eq!(text(b"caf\xe9 \xff"), "caf\\xe9 \\xff");
    assert_eq!(json_text("\"\u{9b}2J\u{7f}\u{a0}\""), "\"\\u009b2J\\u007f\u{a0}\"");
}

#[test]
fn figures_are_written_for_people() {
    assert_eq!((size(1_536), count(1_234_567)), ("1.5 KiB".to_owned(), "1,234,567".to_owned()));
    assert_eq!(count(-1_i64), "-");
}
