//! A type without `upgrade` is parsed directly, and gets the same values as one that passes through a `Value`.

use std::any::type_name;
use std::collections::BTreeMap;
use std::fmt::{self, Debug};

use logstead::Store;
use logstead::events::{Event, EventType, Events, Expected, RecordedEvent, Upgrade};
use proptest::prelude::*;
use proptest::sample::select;
use serde::de::{EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

#[derive(Debug, Serialize, Deserialize)]
enum Change<const UPGRADES: bool> {
    Unit,
    One(Option<Part>),
    Pair(u8, Part),
    #[serde(alias = "Older")]
    Named {
        a: Option<Part>,
        #[serde(default, deserialize_with = "or_default")]
        b: i64,
    },
    #[serde(other)]
    Unknown,
}

#[derive(Debug, Serialize, Deserialize)]
struct Whole<const UPGRADES: bool> {
    a: Option<Part>,
    b: Option<f32>,
}

const RENAMED: &[(&str, &str)] = &[("Former", "One")];

impl EventType for Change<false> {
    const RENAMED: &'static [(&'static str, &'static str)] = RENAMED;
}

impl EventType for Change<true> {
    const RENAMED: &'static [(&'static str, &'static str)] = RENAMED;

    const UPGRADES: &[Upgrade] = &[|_, _| {}];
}

impl EventType for Whole<false> {}

impl EventType for Whole<true> {
    const UPGRADES: &[Upgrade] = &[|_, _| {}];
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "t")]
enum Internal<const UPGRADES: bool> {
    Unit,
    One { a: Option<Part> },
    Named(Whole<false>),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "t", content = "a")]
enum Adjacent<const UPGRADES: bool> {
    Unit,
    One(Option<Part>),
    #[serde(other)]
    Unknown,
}

impl<const UPGRADES: bool> EventType for Internal<UPGRADES> {
    const RENAMED: &'static [(&'static str, &'static str)] = RENAMED;
    const UPGRADES: &[Upgrade] = if UPGRADES { &[|_, _| {}] } else { &[] };
}

impl<const UPGRADES: bool> EventType for Adjacent<UPGRADES> {
    const UPGRADES: &[Upgrade] = if UPGRADES { &[|_, _| {}] } else { &[] };
}

/// A variant for each request that a `Deserialize` can make.
#[derive(Debug, Serialize, Deserialize)]
enum Part {
    Unit,
    Flag(bool),
    Small(i8),
    Large(u64),
    Huge(u128),
    Single(f32),
    Double(f64),
    Letter(char),
    Text(String),
    Borrowed(#[serde(deserialize_with = "borrowed_or_empty")] String),
    Lenient(#[serde(deserialize_with = "or_default")] Vec<u8>),
    List(Vec<Part>),
    Tuple(Option<u8>, Box<Part>),
    Newtype(Newtype),
    Fields {
        a: Option<Box<Part>>,
        b: Option<f32>,
    },
    Numbered(BTreeMap<u8, u8>),
    InOrder(KeysInOrder),
    ByHand(#[serde(deserialize_with = "struct_in_order")] KeysInOrder),
    BorrowedInMap(BTreeMap<String, Borrowing>),
    Flattened {
        #[serde(flatten)]
        inner: Option<Flattened>,
    },
    Skipping(#[serde(deserialize_with = "good_of_list")] Vec<Part>),
    SkippingTuple(#[serde(deserialize_with = "good_of_tuple")] Vec<Part>),
    SkippingTupleStruct(#[serde(deserialize_with = "good_of_tuple_struct")] Vec<Part>),
    SkippingVariant(#[serde(deserialize_with = "good_of_variant")] Vec<Part>),
    Insisting(#[serde(deserialize_with = "borrowed_or_panic")] usize),
    Any(Value),
    Untagged(Untagged),
}

#[derive(Debug, Serialize, Deserialize)]
struct Newtype(f32);

#[derive(Debug, Serialize, Deserialize)]
struct Flattened {
    a: Borrowing,
}

/// Accepts only a text that is lent to it.
#[derive(Debug, Serialize)]
struct Borrowing(String);

impl<'de> Deserialize<'de> for Borrowing {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&str>::deserialize(deserializer).map(|text| Borrowing(text.to_owned()))
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Whole(u8),
    Fraction(f32),
    Borrowing(Borrowing),
    Keys(KeysInOrder),
}

/// A map that shows the order and the repetitions of its keys.
#[derive(Debug, Serialize)]
struct KeysInOrder(Vec<(String, Value)>);

impl<'de> Deserialize<'de> for KeysInOrder {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(KeysInOrder(Vec::new()))
    }
}

fn struct_in_order<'de, D: Deserializer<'de>>(deserializer: D) -> Result<KeysInOrder, D::Error> {
    deserializer.deserialize_struct("KeysInOrder", &["a", "b"], KeysInOrder(Vec::new()))
}

impl<'de> Visitor<'de> for KeysInOrder {
    type Value = KeysInOrder;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<KeysInOrder, A::Error> {
        while let Some(entry) = entries.next_entry()? {
            self.0.push(entry);
        }
        Ok(self)
    }
}

/// Leaves out the elements that it cannot read.
struct GoodParts;

/// No list of these tests has so many elements.
const STEPS_MAX: usize = 100;

impl<'de> Visitor<'de> for GoodParts {
    type Value = Vec<Part>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("parts")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<Part>, A::Error> {
        let mut parts = Vec::new();
        for _ in 0..STEPS_MAX {
            let Some(part) = elements.next_element().transpose() else { return Ok(parts) };
            parts.extend(part.ok());
        }
        panic!("the list does not end");
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<Vec<Part>, A::Error> {
        let (_, content) = variant.variant::<String>()?;
        content.tuple_variant(2, self)
    }
}

fn good_of_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Part>, D::Error> {
    deserializer.deserialize_seq(GoodParts)
}

fn good_of_tuple<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Part>, D::Error> {
    deserializer.deserialize_tuple(2, GoodParts)
}

fn good_of_tuple_struct<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Part>, D::Error> {
    deserializer.deserialize_tuple_struct("GoodParts", 2, GoodParts)
}

fn good_of_variant<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Part>, D::Error> {
    deserializer.deserialize_enum("GoodParts", &["Two"], GoodParts)
}

fn borrowed_or_panic<'de, D: Deserializer<'de>>(deserializer: D) -> Result<usize, D::Error> {
    Ok(<&str>::deserialize(deserializer).unwrap().len())
}

fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

/// A parser cannot lend a text that has an escape, but a `Value` can.
fn borrowed_or_empty<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    or_default::<D, &str>(deserializer).map(str::to_owned)
}

const KINDS: &[&str] = &["Unit", "One", "Former", "Pair", "Named", "Older", "Other", "Whole"];

const SCALARS: &[&str] = &[
    "null",
    "true",
    "1",
    "-0",
    "-128",
    "300",
    "0.1",
    "1e999",
    "18446744073709551616",
    // It rounds to another `f32` than its `f64` does.
    "1.00000017881393432617187499",
    r#""Unit""#,
    r#""a\n""#,
    r#""\u00e4""#,
    r#""\ud800""#,
];

/// After the error in the first element, a parser is in the middle of it.
const PARTLY_BAD: &[&str] =
    &[r#"[{"Small":"1"},"Unit"]"#, r#"["Unit",{"Flag":true}]"#, r#"["Unit" 1]"#, "[1,"];

/// Each variant of [`Part`] with contents that it accepts, or nearly does.
const PARTS: &[(&str, &[&str])] = &[
    ("Unit", &["null", "{}"]),
    ("Flag", &["true"]),
    ("Small", SCALARS),
    ("Large", SCALARS),
    ("Huge", SCALARS),
    ("Single", SCALARS),
    ("Double", SCALARS),
    ("Letter", SCALARS),
    ("Text", SCALARS),
    ("Borrowed", SCALARS),
    ("Lenient", &["[1,2]", "[1,300]", "[300,1]", "7", r#"{"a":1}"#]),
    ("Newtype", SCALARS),
    ("Fields", &["[null,0.1]", r#"{"b":1,"b":2}"#, r#"{"c":1e999}"#, r#"{"c":"\ud800"}"#]),
    ("Numbered", &[r#"{"2":1,"10":2,"2":3}"#, r#"{"02":1}"#]),
    ("InOrder", &[r#"{"b":1,"a":2}"#, r#"{"a":1,"a":2}"#]),
    ("ByHand", &[r#"{"b":1,"a":2}"#, r#"{"a":1,"a":2}"#]),
    ("BorrowedInMap", &[r#"{"a":"x","b":"\n"}"#]),
    ("Flattened", &[r#"{"a":"x"}"#, r#"{"a":1}"#]),
    ("Skipping", PARTLY_BAD),
    ("SkippingTuple", PARTLY_BAD),
    ("SkippingTupleStruct", PARTLY_BAD),
    ("SkippingVariant", &[r#"{"Two":[{"Small":"1"},"Unit"]}"#, r#"{"Two":["Unit","Unit"]}"#]),
    ("Insisting", &[r#""a""#, r#""a\n""#]),
    ("Any", &[r#"{ "b":[1.0], "a":-0 }"#]),
    ("Untagged", &["1", r#""x""#, "1.00000017881393432617187499", r#"{"b":1,"a":2}"#]),
];

fn leaf_parts() -> Vec<String> {
    let with_contents = |(name, contents): &(&'static str, &[&str])| {
        Vec::from_iter(contents.iter().map(|json| format!(r#"{{"{name}":{json}}}"#)))
    };
    PARTS.iter().flat_map(with_contents).collect()
}

fn json() -> impl Strategy<Value = String> {
    let leaf = prop_oneof![1 => select(SCALARS).prop_map(str::to_owned), 6 => select(leaf_parts())];
    let part = leaf.prop_recursive(3, 8, 2, |part| {
        let pair = (part.clone(), part);
        let forms = [
            r#"{"List":[<,>]}"#,
            r#"{"Tuple":[1,<]}"#,
            r#"{"Fields":{"a":<,"c":>}}"#,
            r#"{"Skipping":[<,>]}"#,
            r#"{"SkippingVariant":{"Two":[<,>]}}"#,
        ];
        (select(forms.to_vec()), pair)
            .prop_map(|(form, (one, other))| form.replace('<', &one).replace('>', &other))
    });
    let forms =
        ["", "<", " < ", "< 1", "[1,<]", "[1,<,>]", r#"{"a":<,"b":>}"#, r#"{"b":>,"a":<,"a":<}"#, "[<,>]"];
    (select(forms.to_vec()), part, select(SCALARS))
        .prop_map(|(form, part, scalar)| form.replace('<', &part).replace('>', scalar))
}

/// Returns the `Debug` of the decoded value, or the text of the error.
fn decoded<T: EventType + Debug>(event: &RecordedEvent) -> Result<String, String> {
    event.decode::<T>().map(|value| format!("{value:?}")).map_err(|error| error.to_string())
}

/// Decodes each JSON under each kind in both ways, and returns how many of these events have a value.
fn compare(texts: &[String]) -> usize {
    let events = Events::open(&Store::in_memory().unwrap(), "e").unwrap();
    let all = texts.iter().flat_map(|text| KINDS.iter().map(|kind| Event::new(*kind, text.as_str())));
    events.append("s", Expected::Any, all).unwrap();
    let mut values = 0;
    for event in events.read_stream("s", ..).unwrap() {
        let event = event.unwrap();
        let text = String::from_utf8_lossy(event.data());
        let change = decoded::<Change<true>>(&event);
        assert_eq!(decoded::<Change<false>>(&event), change, "{} {text}", event.kind());
        assert_eq!(
            decoded::<Whole<false>>(&event),
            decoded::<Whole<true>>(&event),
            "{} {text}",
            event.kind()
        );
        values += usize::from(change.is_ok_and(|change| change != "Unknown"));
    }
    values
}

#[test]
fn each_odd_part_has_the_same_value_or_error_in_both_ways() {
    assert!(compare(&leaf_parts()) > 80);
}

#[test]
fn a_tagged_enum_has_the_same_value_or_error_in_both_ways() {
    let forms = [
        r#"{"a":<,"t":"One"}"#,
        r#"{"t":"One","a":<}"#,
        r#"{"a":<,"b":0.1,"t":"Named"}"#,
        r#"{"a":<,"a":null,"t":"One"}"#,
        r#"{"a":<,"t":"Former"}"#,
        r#"{"a":<,"t":"Unit"}"#,
        r#"{"a":<}"#,
        r#"["One",<]"#,
    ];
    let events = Events::open(&Store::in_memory().unwrap(), "e").unwrap();
    for part in leaf_parts() {
        let kinds_and_forms =
            ["One", "Named", "Former"].into_iter().flat_map(|kind| forms.map(|form| (kind, form)));
        let all = kinds_and_forms.map(|(kind, form)| Event::new(kind, form.replace('<', &part)));
        events.append("s", Expected::Any, all).unwrap();
    }
    let mut values = 0;
    for event in events.read_stream("s", ..).unwrap() {
        let event = event.unwrap();
        let text = String::from_utf8_lossy(event.data());
        let internal = decoded::<Internal<true>>(&event);
        assert_eq!(decoded::<Internal<false>>(&event), internal, "{} {text}", event.kind());
        assert_eq!(
            decoded::<Adjacent<false>>(&event),
            decoded::<Adjacent<true>>(&event),
            "{} {text}",
            event.kind()
        );
        values += usize::from(internal.is_ok());
    }
    assert!(values > 1_000, "{values}");
}

#[test]
fn an_event_can_have_many_parts_that_pass_through_a_value() -> logstead::Result<()> {
    #[derive(Serialize, Deserialize)]
    struct Many(Vec<Value>);
    impl EventType for Many {}

    const PARTS: usize = 100_000;
    let events = Events::open(&Store::in_memory()?, "e")?;
    events.append(
        "s",
        0,
        [Event::new("Many", "[]"), Event::new("Many", format!("[{}0]", "[],".repeat(PARTS - 1)))],
    )?;
    for (event, parts) in events.read_stream("s", ..)?.zip([0, PARTS]) {
        assert_eq!(event?.decode::<Many>()?.0.len(), parts);
    }
    Ok(())
}

proptest! {
    #![proptest_config(crate::common::property_config())]

    #[test]
    fn any_json_has_the_same_value_or_error_in_both_ways(texts in prop::collection::vec(json(), 8)) {
        compare(&texts);
    }
}

/// Shows whether its deserializer was the parser.
#[derive(Debug, PartialEq, Serialize)]
struct IsParsed(bool);

impl<'de> Deserialize<'de> for IsParsed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        bool::deserialize(deserializer).map(|_| IsParsed(type_name::<D>().contains("StrRead")))
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Probe<const UPGRADES: bool> {
    Seen { by: IsParsed },
}

impl EventType for Probe<false> {}

impl EventType for Probe<true> {
    const UPGRADES: &[Upgrade] =
        &[|kind, _| assert_eq!(kind, "Seen", "decoding calls it only with stored events")];
}

#[test]
fn only_an_event_that_takes_no_step_is_parsed_directly() -> logstead::Result<()> {
    let events = Events::open(&Store::in_memory()?, "e")?;
    events.append("s", 0, [Event::new("Seen", r#"{"by":true}"#)])?;
    let event = events.get(0)?.unwrap();
    for _ in 0..2 {
        assert_eq!(event.decode::<Probe<false>>()?, Probe::Seen { by: IsParsed(true) });
        assert_eq!(event.decode::<Probe<true>>()?, Probe::Seen { by: IsParsed(false) });
    }
    Ok(())
}

#[test]
fn the_first_event_that_a_thread_decodes_has_the_same_value_as_later() -> logstead::Result<()> {
    /// A `Value` sorts the content before the tag, and `serde` then loses the numbers in its keys.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type", content = "content")]
    enum Stock {
        Strict(BTreeMap<u8, u8>),
        Lenient(#[serde(deserialize_with = "or_default")] BTreeMap<u8, u8>),
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Shelf {
        Counted(Stock),
        Emptied(),
    }
    impl EventType for Shelf {}

    let events = Events::open(&Store::in_memory()?, "e")?;
    let cases = [
        ("Counted", r#"{"type":"Strict","content":{"1":2}}"#, Shelf::Counted(Stock::Strict([(1, 2)].into()))),
        (
            "Counted",
            r#"{"type":"Lenient","content":{"1":2}}"#,
            Shelf::Counted(Stock::Lenient([(1, 2)].into())),
        ),
        ("Emptied", "[]", Shelf::Emptied()),
    ];
    for (kind, data, expected) in cases {
        let position = events.append("s", Expected::Any, [Event::new(kind, data)])?.start;
        let event = events.get(position)?.unwrap();
        let decode_twice = move || [(); 2].map(|()| event.decode::<Shelf>().ok());
        for found in std::thread::spawn(decode_twice).join().unwrap() {
            assert_eq!(found.as_ref(), Some(&expected));
        }
    }
    Ok(())
}
