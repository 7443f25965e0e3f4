//! How `write` reads tables: every row is stored, or the input is refused with the line and the cause.

use crate::common::{self, Random};
use crate::shell::{Shell, assert_has, words};

const FLIGHTS: &str = "tailnum,time_hour,note\nN1,2013-01-01T05:00:00Z,\"a, b\"\nN2,2013-01-01T06:00:00Z,größe\n,2013-01-01T07:00:00Z,\n";

#[test]
fn a_file_is_read_right_however_it_was_saved() {
    let utf16 = |text: &str| {
        let units = std::iter::once(0xfeff).chain(text.encode_utf16());
        units.flat_map(u16::to_le_bytes).collect::<Vec<u8>>()
    };
    let semicolons = "tailnum;time_hour;note\nN1;2013-01-01T05:00:00Z;a, b\nN2;2013-01-01T06:00:00Z;größe\n;2013-01-01T07:00:00Z;\n";
    let shell = Shell::new();
    let saved: Vec<(&str, Vec<u8>)> = vec![
        ("plain", FLIGHTS.into()),
        ("mark", format!("\u{feff}{FLIGHTS}").into()),
        ("utf16", utf16(FLIGHTS)),
        ("windows", FLIGHTS.replace('\n', "\r\n").into()),
        ("mac", FLIGHTS.replace('\n', "\r").into()),
        ("semicolons", semicolons.into()),
        ("excel", utf16(&semicolons.replace(';', "\t"))),
        ("case", FLIGHTS.replace("tailnum,time_hour", "Tailnum, Time Hour").into()),
        ("title", format!("Flights of 2013\n\nexported,by me\n{FLIGHTS}").into()),
        ("empty-rows", FLIGHTS.replace("N2", "\n,,\n  \nN2").into()),
        ("no-last-end", FLIGHTS.trim_end().into()),
        ("last-column", FLIGHTS.replace('\n', ",\n").into()),
        ("offsets", FLIGHTS.replace("T05:00:00Z", " 10:30:00+05:30").into()),
        ("no-offsets", FLIGHTS.replace(":00:00Z", ":00").into()),
        ("seconds", FLIGHTS.replace("2013-01-01T05:00:00Z", "1357016400").into()),
    ];
    let expected = "2013-01-01 05:00:00.000\t0\tN1\trow=0\tN1,2013-01-01T05:00:00Z,\"a, b\"\n\
                    2013-01-01 06:00:00.000\t1\tN2\trow=1\tN2,2013-01-01T06:00:00Z,größe\n\
                    2013-01-01 07:00:00.000\t2\tnull\trow=2\t,2013-01-01T07:00:00Z,\n";
    for (name, bytes) in saved {
        let file = format!("{name}.csv");
        shell.file(&file, bytes);
        shell.good(&["write", name, &file, "--key", "tailnum", "--time", "time_hour", "--create"]);
        let read = shell.good(&["read", name, "--show", "time,offset,key,headers"]);
        if ["offsets", "no-offsets", "seconds"].contains(&name) {
            // The value has the time in the format of the file.
            let fields = |text: &str| -> Vec<String> {
                text.lines().map(|line| line.rsplit_once('\t').unwrap().0.to_owned()).collect()
            };
            assert_eq!(fields(&read), fields(expected), "{name}");
        } else {
            assert_eq!(read, expected, "{name}");
        }
    }
}

#[test]
fn a_file_that_can_not_be_read_right_is_refused_whole() {
    let shell = Shell::new();
    shell.good(&["create", "t"]);
    let mut latin = FLIGHTS.as_bytes().to_vec();
    let at = FLIGHTS.find('ö').unwrap();
    latin.splice(at..at + 2, [0xf6]);
    for (name, bytes, said) in [
        ("latin.csv", latin, "line 3: not text in a known encoding"),
        (
            "dates.csv",
            FLIGHTS.replace("2013-01-01T06:00:00Z", "01/02/2013").into(),
            "line 3: time_hour \"01/02/2013\" can be 2013-02-01 or 2013-01-02",
        ),
        ("wide.csv", FLIGHTS.replace("größe", "a,b").into(), "line 3: it has 4 fields, but the header has 3"),
        ("cut.csv", FLIGHTS.replace(",größe", "").into(), "line 3: it has 2 fields"),
        ("names.csv", FLIGHTS.replace("tailnum", "plane").into(), "the columns are: plane, time_hour, note"),
        ("empty.csv", Vec::new(), "it is empty"),
        ("array.jsonl", b"[{\"tailnum\": 1}]".to_vec(), "a JSON array"),
        (
            "broken.jsonl",
            b"{\"tailnum\": \"a\", \"time_hour\": 1}\n{\"a".to_vec(),
            "line 2: not a JSON object",
        ),
        ("field.jsonl", b"{\"time_hour\": 1}\n".to_vec(), "line 1: it has no field \"tailnum\""),
    ] {
        shell.file(name, bytes);
        let error = shell.bad(1, &["write", "t", name, "--key", "tailnum", "--time", "time_hour"]);
        assert!(
            error.contains(name) && error.contains(said) && error.contains("nothing was stored"),
            "{name}: {error}"
        );
    }
    assert_eq!(shell.good(&["read", "t"]), "");
}

#[test]
fn the_first_row_is_the_header_unless_a_title_is_certain() {
    let shell = Shell::new();
    for (topic, (text, summary, values)) in [
        (",fruit\n0,fig\n1,plum\n", "header (line 1): , fruit\nseparator: ','\n", &["0,fig", "1,plum"][..]),
        ("n,sizes\n1,s\n2,s|m|l\n", "header (line 1): n, sizes\nseparator: ','\n", &["1,s", "2,s|m|l"]),
        ("fruit\nfig\n\nplum\n", "left out: empty rows: 1\n", &["fig", "plum"]),
        (
            "Stock\n\nfruit;colour\nfig;green\n",
            "separator: ';'\nleft out: lines 1 to 2: Stock\n",
            &["fig,green"],
        ),
        ("Stock;\nfruit;kg\nfig;1,5\n", "left out: line 1: Stock;\n", &["fig,\"1,5\""]),
        ("a,b\n1,\"x\n2,y\"\n", "rows of several lines: 1, the first in line 2\n", &["1,\"x\n2,y\""]),
        ("sep=|\na|b,c\nd|e,f\n", "separator: '|'\nleft out: line 1: sep=|\n", &["d,\"e,f\""]),
        ("a,b\n1,fig\0\0\n", "header (line 1): a, b\n", &["1,fig\0\0"]),
        ("a,b\n5\" disk, \"x, y\"\n", "header (line 1): a, b\n", &["\"5\"\" disk\",\"x, y\""]),
    ]
    .into_iter()
    .enumerate()
    {
        shell.file("a.csv", text);
        assert_has(&shell.good(&["write", &topic.to_string(), "a.csv", "--create"]), &[summary]);
        assert_eq!(shell.values(&topic.to_string()), values);
    }
}

#[test]
fn a_guess_that_is_not_certain_is_refused_with_the_option_that_decides() {
    for (text, first, line, option, values) in [
        ("7,fig\n8,plum\n", "", 1, "--no-header", &["7,fig", "8,plum"][..]),
        ("fruit,2025\nfig,3\n", "", 1, "--header", &["fig,3"]),
        ("a;b,c\nd;e,f\n", "", 1, "--separator ;", &["d,\"e,f\""]),
        ("a;b|c|\nd;e|f|g\n", "", 1, "--separator ;", &["d,e|f|g"]),
        ("size\ns\ns|m\nm|l\n", "", 3, "--separator ,", &["s", "s|m", "m|l"]),
        ("Stock\nfruit,colour\nfig,green\n", "", 2, "--skip-lines 1", &["fig,green"]),
        ("Stock, May\nfruit,colour,kg\nfig,green,2\n", "", 2, "--skip-lines 1", &["fig,green,2"]),
        ("by,me\nfruit,kg\nfig,2\n", " --key fruit", 2, "--skip-lines 1", &["fig,2"]),
        ("n\tsaid\n1\t\"Hi\" and left\n", "", 2, "--no-quotes", &["1,\"\"\"Hi\"\" and left\""]),
        ("n,said\n1,\"Hi\n2,Bye\n", "", 2, "--no-quotes", &["1,\"\"\"Hi\"", "2,Bye"]),
    ] {
        let shell = Shell::new();
        shell.file("a.csv", text);
        let command = format!("write t a.csv --create{first}");
        let named = option.trim_end_matches([' ', ',', ';', '1']);
        assert_has(
            &shell.bad(1, &words(&command)),
            &[&format!("line {line}: "), named, "nothing was stored"],
        );
        assert!(!shell.store().exists(), "{text}");
        shell.good(&words(&format!("{command} {option}")));
        assert_eq!(shell.values("t"), values);
    }
}

#[test]
fn the_columns_of_a_table_without_a_header_are_counted_from_one() {
    let shell = Shell::new();
    shell.file("a.csv", "2013-01-01,fig\n");
    let command = "write t a.csv --create --no-header --time 1 --key";
    for key in ["0", "3", "fig"] {
        let error = shell.bad(1, &words(&format!("{command} {key}")));
        assert_has(&error, &[&format!("the columns are 1 to 2, not {key:?}")]);
    }
    shell.good(&words(&format!("{command} 2")));
    let stored = &shell.stored("t")[0];
    assert_eq!((stored.key.as_deref(), stored.time_ms), (Some(&b"fig"[..]), 1_356_998_400_000));
}

#[test]
fn a_file_that_begins_with_broken_utf_16_is_refused_with_the_cause() {
    let shell = Shell::new();
    // The byte order mark, the second half of a surrogate pair, and a line end.
    shell.file("a.csv", [0xff, 0xfe, 0x00, 0xdc, b'\n', 0]);
    let error = shell.bad(1, &words("write t a.csv --create"));
    assert_has(&error, &["a.csv: line 1: not text in a known encoding", "nothing was stored"]);
}

/// A random table, and one of the ways in which it can be saved.
struct Table {
    rows: Vec<Vec<String>>,
    text: String,
    /// The options that leave nothing to guess.
    options: Vec<String>,
    /// The line of a row that was broken on purpose.
    broken: Option<usize>,
}

fn pick<'i>(random: &mut Random, items: &[&'i str]) -> &'i str {
    items[random.below(items.len() as u64) as usize]
}

impl Table {
    fn random(random: &mut Random) -> Table {
        const PIECES: [&str; 14] =
            ["a", "Zoë", "7", "1.5", "🙂", " ", ",", ";", "|", "\t", "\"", "'", "\n", "x y"];
        let (separator, end) = (pick(random, &[",", ";", "\t", "|"]), pick(random, &["\n", "\r\n"]));
        let (width, has_header) = (1 + random.below(5) as usize, !random.one_in(5));
        let field =
            |random: &mut Random| (0..random.below(4)).map(|_| pick(random, &PIECES)).collect::<String>();
        let mut rows = Vec::new();
        for number in 0..1 + random.below(8) {
            // Nothing tells a row without a number from a header, or an empty row from an empty line.
            let mut row: Vec<String> = (0..width).map(|_| field(random)).collect();
            row[0] = number.to_string();
            rows.push(row);
        }
        let (quotes_all, is_padded, has_last_column) = (random.one_in(4), random.one_in(5), random.one_in(6));
        let line = |row: &[String]| {
            let saved =
                |field: &String| match quotes_all || field.contains(separator) || field.contains(['"', '\n'])
                {
                    true if is_padded => format!(" \"{}\"", field.replace('"', "\"\"")),
                    true => format!("\"{}\"", field.replace('"', "\"\"")),
                    false => field.clone(),
                };
            row.iter().map(saved).collect::<Vec<_>>().join(separator)
                + if has_last_column { separator } else { "" }
                + end
        };
        let mut text = String::new();
        if has_header && width > 1 && random.one_in(3) {
            text += &format!("{}{end}", pick(random, &["Stock", "Stock of May", "\"Stock, all\""]));
            text += pick(random, &["", end]);
        }
        let mut options = ["--separator", separator, "--skip-lines"].map(str::to_owned).to_vec();
        options.push(text.lines().count().to_string());
        options.push(if has_header { "--header" } else { "--no-header" }.to_owned());
        if has_header {
            let mut names: Vec<String> = (0..width).map(|column| format!("name {column}")).collect();
            if width > 1 {
                names[0] = pick(random, &["", "id", "id, old", "a|b"]).to_owned();
            }
            text += &line(&names);
        }
        let mut broken = None;
        for (number, row) in rows.iter().enumerate() {
            text += if random.one_in(8) { end } else { "" };
            if number > 0 && broken.is_none() && random.one_in(12) {
                broken = Some(text.lines().count() + 1);
                let wide = format!("{}x{end}", format!("x{separator}").repeat(width + 1));
                text += pick(random, &[&wide, "\"a\" b\n"]);
            }
            text += &line(row);
        }
        if has_last_column && !has_header {
            rows.iter_mut().for_each(|row| row.push(String::new()));
        }
        text.truncate(text.len() - if random.one_in(3) { end.len() } else { 0 });
        Table { rows, text, options, broken }
    }

    fn bytes(&self, random: &mut Random) -> Vec<u8> {
        let marked = format!("\u{feff}{}", self.text);
        match random.below(6) {
            0 => marked.into(),
            1 => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            2 => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            _ => self.text.clone().into(),
        }
    }
}

#[test]
fn each_row_of_a_random_table_is_stored_or_the_table_is_refused() {
    let seed = common::seed();
    common::in_parallel(common::cases(40, 2_000), |case| {
        let (shell, mut random) = (Shell::new(), Random(seed << 32 | case as u64));
        let table = Table::random(&mut random);
        shell.file("a.csv", table.bytes(&mut random));
        let mut line = words("write t a.csv --create");
        let guessed = shell.run(&line);
        let said = format!("case {case}: {:?}: {}{}", table.text, guessed.out, guessed.err);
        if guessed.code != 0 {
            assert!(
                guessed.code == 1 && guessed.err.contains("a.csv: line ") && !shell.store().exists(),
                "{said}"
            );
            assert!(table.broken.is_some() || guessed.err.contains(" --"), "{said}");
            line.extend(table.options.iter().map(String::as_str));
            let told = shell.run(&line);
            if let Some(line) = table.broken {
                return assert!(
                    told.code == 1 && told.err.contains(&format!("line {line}: ")),
                    "{said} {}",
                    told.err
                );
            }
            assert_eq!(told.code, 0, "{said} {}", told.err);
        }
        assert_eq!(table.broken, None, "{said}");
        let values = shell.values("t").join("\n");
        let reader = csv::ReaderBuilder::new().has_headers(false).from_reader(values.as_bytes());
        let rows =
            reader.into_records().map(|row| row.unwrap().iter().map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(Vec::from_iter(rows), table.rows, "{said}");
    });
}

#[test]
fn a_table_with_a_broken_row_is_not_the_title_of_its_last_rows() {
    let shell = Shell::new();
    shell.file("a.csv", "Stock\n\nid;name\n1;nuts\n\"a\" b\n\n2;figs|dates\n3;salt|pepper\n");
    let ran = shell.run(&words("write t a.csv --create"));
    assert!(
        ran.code == 1 && ran.err.contains("--skip-lines 2 ") && !shell.store().exists(),
        "{}{}",
        ran.out,
        ran.err
    );
}

#[test]
fn rows_of_units_dashes_and_totals_are_stored_with_a_warning_that_names_their_lines() {
    let shell = Shell::new();
    shell.good(&["create", "t"]);
    for (text, lines) in [
        ("item;weight\n;kg\nnuts;2\nfigs;3\nTotal:;5\n", &[2, 5][..]),
        ("item,weight\nnuts,2\nfigs,3\n,5\n\n", &[4]),
        ("item,weight\nnuts,NA\nsum,2\n,1\nsalt,3\n,4\n", &[]),
        ("item,weight,price\n-,,-\nnuts,2,1\nfigs,3,1\n", &[2]),
        ("item;weight\n;–\nnuts;2\nsum;2\n", &[2, 4]),
        ("item,colour\n----, :--\nnuts,brown\n", &[2]),
        ("item,weight\n----,------\nnuts,2\n", &[2]),
        ("item,weight\n-,-\n", &[2]),
        ("item,weight\n-,-2\n-,-\nnuts,3\n", &[]),
        ("item,colour\nnuts,brown\ntotally,red\n", &[]),
    ] {
        shell.file("rows.csv", text);
        let rows = text.lines().filter(|line| !line.is_empty()).count() - 1;
        let from_file = shell.run(&["write", "t", "rows.csv"]);
        for ran in [from_file, shell.fed(&["write", "t", "--format", "csv"], text.as_bytes())] {
            let named = ran.err.lines().map(|line| line.split(' ').nth(3).unwrap().parse::<u64>().unwrap());
            assert!(named.eq(lines.iter().copied()), "{text:?}: {}", ran.err);
            assert!(ran.out.starts_with(&format!("stored {rows} records")), "{}", ran.out);
        }
    }
}
