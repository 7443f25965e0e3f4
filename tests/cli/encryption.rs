//! Encrypted topics.

use logstead::encryption::{Key, SubjectKeys};
use logstead::{Acks, Record, Store, TopicConfig};

use crate::shell::{Shell, assert_has, words};

#[test]
fn encrypted_topics_are_written_and_read_with_their_keys_only() {
    let shell = Shell::new();
    let hex = |key: &Key| key.secret().iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let (key, other) = (Key::random().unwrap(), Key::random().unwrap());
    shell.file("key", hex(&key));
    shell.file("other", hex(&other));
    shell.file("both", format!("{}\n{}\n", hex(&other), hex(&key)));
    shell.file("raw", key.secret());
    shell.file("notes.txt", "one\ntwo\n");
    shell.good(&["create", "notes", "logstead.encrypted=true"]);
    assert!(shell.bad(2, &["write", "notes", "notes.txt"]).contains("--key-file"));
    shell.good(&["write", "notes", "notes.txt", "--create", "--key-file", "key"]);
    assert_eq!(shell.good(&["read", "notes", "--key-file", "both"]), "one\ntwo\n");
    let saved = format!("\u{feff}{}\r\n", hex(&key));
    for bytes in [saved.encode_utf16().flat_map(u16::to_le_bytes).collect(), saved.into_bytes()] {
        shell.file("saved", bytes);
        assert_eq!(shell.good(&["read", "notes", "--key-file", "saved"]), "one\ntwo\n");
    }
    assert!(!shell.bad(2, &["read", "notes", "--key-file", &hex(&key)]).contains(&hex(&key)));
    // These commands need no values.
    let described = shell.good(&["describe", "notes"]);
    assert_eq!(described, shell.good(&["describe", "notes", "--key-file", "key"]));
    shell.good(&["write", "more", "notes.txt", "--create", "--key-file", "key"]);
    assert!(shell.bad(2, &["read", "more"]).contains("--key-file"));
    assert!(shell.bad(2, &["read", "notes"]).contains("--key-file"));
    assert!(shell.bad(2, &["read", "notes", "--key-file", "other"]).contains(&key.id().to_string()));
    assert!(shell.bad(2, &["read", "notes", "--key-file", "raw"]).contains("64 hexadecimal digits"));
    for vault in ["data", "nowhere"] {
        let error = shell.bad(2, &["read", "notes", "--key-file", "key", "--vault", vault]);
        assert!(error.contains("--vault"), "{error}");
    }

    let vault = Store::options().keyring(key).open(shell.dir.path().join("vault")).unwrap();
    let keys = SubjectKeys::open(&vault).unwrap();
    let store = Store::options().keyring(keys.clone()).open(shell.store()).unwrap();
    let topic = store.create_topic("letters", TopicConfig::default().encrypted()).unwrap();
    let letters = ["ada", "bob"].map(|name| Record::to(&topic).key(name).value(name));
    topic.partition(0).unwrap().append(letters, None, Acks::All).unwrap();
    keys.forget("ada").unwrap();
    let letters = shell.good(&["read", "letters", "--key-file", "key", "--vault", "vault"]);
    assert_eq!(letters, "erased\nbob\n");

    // An erased record must not come back as a tombstone.
    shell.file("export", shell.good(&words("read letters --key-file key --vault vault --json")));
    let summary = shell.good(&words("-d copy write letters export --format records --create"));
    assert_has(&summary, &["stored 1 records", "left out: erased records: 1"]);
    let page = shell.good(&words("report --key-file key"));
    assert!(page.contains("(encrypted)") && !page.contains("<code>two"), "{page}");
}
