//! The bridge talks to a broker that wants TLS and a password, with settings from a file.

use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use crate::broker::Broker;
use crate::common::{PARTITIONS, Plain, bridge, check, fail, finish, in_kafka};
use logstead::{Store, TopicConfig};
use rdkafka::Offset;

/// Creates a certificate for 127.0.0.1, as a key store for the broker and as a file for clients.
fn certificate(dir: &Path) {
    let keytool = |args: &str| {
        let output = Command::new("keytool").current_dir(dir).args(args.split(' ')).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    };
    let store = "-alias broker -keystore broker.p12 -storepass changeit";
    keytool(&format!("-genkeypair {store} -keyalg EC -dname CN=broker -ext SAN=ip:127.0.0.1"));
    keytool(&format!("-exportcert {store} -rfc -file ca.pem"));
}

/// Adds a listener to the settings of the broker in `home`, and returns its address.
pub(crate) fn add_listener(home: &Path) -> String {
    certificate(home);
    let secure = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let file = home.join("server.properties");
    let settings = fs::read_to_string(&file).unwrap();
    let own = |name: &str| settings.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    // Of two lines with the same name, the broker uses the last one.
    let more = [
        format!("listeners={},SASL_SSL://{secure}", own("listeners=")),
        format!("advertised.listeners={},SASL_SSL://{secure}", own("advertised.listeners=")),
        "listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL".to_owned(),
        "listener.name.sasl_ssl.sasl.enabled.mechanisms=PLAIN".to_owned(),
        "listener.name.sasl_ssl.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule \
         required user_bridge=\"secret\";"
            .to_owned(),
        format!("ssl.keystore.location={}", home.join("broker.p12").display()),
        "ssl.keystore.password=changeit".to_owned(),
        "ssl.keystore.type=PKCS12".to_owned(),
    ];
    fs::OpenOptions::new().append(true).open(&file).unwrap().write_all(more.join("\n").as_bytes()).unwrap();
    secure.to_string()
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn tls_and_sasl_work_by_the_names_of_kafkas_settings_and_a_refusal_ends_the_bridge() {
    let mut broker = Broker::alone();
    if !broker.has_restarted {
        broker.kill();
        broker.start_again();
    }
    let home = &broker.home;
    let secure = &broker.secure_address;
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.create_topic("orders", TopicConfig::keep_all().partitions(PARTITIONS as u32)).unwrap();
    let producer = store.producer().unwrap();
    for number in 0..100 {
        Plain::new(0, number).send(&producer, "orders", 0);
    }
    producer.flush().unwrap();

    let client = home.join("client.properties");
    let settings = format!(
        "# The bridge's account\nbootstrap.servers={secure}\nsecurity.protocol=SASL_SSL\nsasl.mechanism = PLAIN\n\
         sasl.username=bridge\nsasl.password=secret\nssl.ca.location={}\n",
        home.join("ca.pem").display()
    );
    fs::write(&client, settings).unwrap();
    let properties = ["--to-kafka", "orders", "--properties", client.to_str().unwrap()];
    let said = finish(bridge(dir.path(), &properties));
    assert!(said.contains("100 records"), "{said}");
    check(&in_kafka(&broker.client(), "orders", Offset::Beginning), &[100, 0, 0]);

    for (wrong, expected) in [("sasl.password=guess", "password"), ("ssl.ca.location=probe", "certificate")] {
        let why = fail(bridge(dir.path(), &[&properties[..], &["--set", wrong]].concat()));
        let why = why.lines().last().unwrap();
        assert!(why.contains("cannot log in") && why.contains(expected), "{why}");
    }
}

#[test]
fn a_setting_that_kafka_does_not_know_is_refused_by_its_name() {
    let dir = tempfile::tempdir().unwrap();
    Store::open(dir.path()).unwrap().create_topic("orders", TopicConfig::default()).unwrap();
    let output =
        bridge(dir.path(), &["--to-kafka", "orders", "--set", "no.such.setting=1"]).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(errors.contains("no.such.setting"), "{errors}");
}
