//! Files and settings as people and their tools write them, given to the real program.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_client::{Access, ServerClient};
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair, date_time_ymd,
};
use serde_json::json;
use test_support::certificates::Authority;
use test_support::nodes::{Nodes, free_port, http, quorate_path, stderr};
use test_support::{temporary, until};

/// Runs a shell command, in which `quorate` is the program. Returns the output and the exit code.
fn shell(dir: &Path, line: &str) -> String {
    let programs = Path::new(quorate_path()).parent().unwrap();
    let mut command = Command::new("/bin/sh");
    command.arg("-c").arg(format!("{line} >&2; echo exit $? >&2")).current_dir(dir);
    command.env("PATH", format!("{}:/usr/bin:/bin", programs.display()));
    stderr(&command.stdin(Stdio::null()).output().unwrap())
}

/// Checks that the output of each command contains a text, and no secret.
fn assert_outputs(dir: &Path, context: &str, rows: &[(impl AsRef<str>, &str)]) {
    let mut wrong = String::new();
    for (line, expected) in rows {
        let line = line.as_ref();
        let output = shell(dir, line);
        if !output.contains(expected) || output.contains("s3cret") {
            wrong += &format!("\n{context}$ {line}\nexpected {expected:?} in: {output}");
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
}

/// Starts a server in a directory. Commands find its URL in the file `url`.
fn serve(dir: &Path, flags: &str) -> Nodes {
    let flags = Vec::from_iter(flags.split_whitespace());
    let mut nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &flags);
    nodes.restart_by(0, |mut command| command.current_dir(dir).spawn());

    let port = nodes.http_port(0);
    fs::write(dir.join("url"), format!("https://localhost:{port}")).unwrap();
    let health = format!("quorate health --ready --http 127.0.0.1:{port}");
    until("the server is ready", || {
        assert!(!nodes.log(0).contains("quorate: "), "{}", nodes.log(0));
        shell(dir, &format!("{health} --tls-cert node.crt --tls-key node.key --tls-client-ca -"))
            .ends_with("exit 0\n")
    });
    nodes
}

#[test]
fn every_kind_of_file_may_be_saved_in_every_form() {
    fn utf_16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        format!("\u{feff}{text}").encode_utf16().flat_map(bytes).collect()
    }
    type Save = fn(&str) -> Vec<u8>;
    let forms: [(&str, Save); 6] = [
        ("clean", |text| text.into()),
        ("byte order mark", |text| format!("\u{feff}{text}").into()),
        ("UTF-16LE", |text| utf_16(&text.replace('\n', "\r\n"), u16::to_le_bytes)),
        ("UTF-16BE", |text| utf_16(text, u16::to_be_bytes)),
        ("CRLF", |text| text.replace('\n', "\r\n").into()),
        ("no final newline", |text| text.trim_end().into()),
    ];

    let mut rows = vec![
        ("quorate batch batch.json $ACCESS", "café is owned by a"),
        ("quorate batch $ACCESS < batch.json", "exit 0"),
        ("quorate agent --config-dir conf --dry-run $ACCESS", "1 accepted, 0 rejected"),
        ("quorate provision . db2=b --cluster-id c", "exit 0"),
        ("cmp cluster.key.clean db2/cluster.key", "exit 0"),
        ("cmp ca.crt.clean db2/ca.crt", "exit 0"),
        ("quorate provision . --kubernetes a", "exit 0"),
        ("cmp initial-credentials.clean pods/initial-credentials", "exit 0"),
    ];
    if cfg!(feature = "referee") {
        rows.extend([
            ("quorate check history.edn", "exit 0"),
            ("quorate export run/a/history.ndjson --out exported", "exit 0"),
            ("quorate check run", "report"),
            ("quorate compare --scenario scenario.toml", "line 2: "),
            ("quorate compare --schedule schedule.json", "no format field"),
            ("quorate compare --systems system.toml --faults kill; cat arguments", "first second"),
        ]);
    }

    let check_form = |(form, save): (&str, Save)| {
        let scratch = temporary();
        shell(scratch.path(), "quorate provision out node-1=localhost");
        let dir = &scratch.path().join("out");
        shell(dir, "cp node-1/node.* . && mkdir -p conf run/a");
        let provisioned =
            "ca.crt ca.key node.crt node.key cluster.key initial-credentials admin.token servers";
        for file in provisioned.split(' ') {
            let text = fs::read_to_string(dir.join(file)).unwrap();
            fs::write(dir.join(format!("{file}.clean")), &text).unwrap();
            fs::write(dir.join(file), save(&text)).unwrap();
        }
        let token = fs::read_to_string(dir.join("admin.token.clean")).unwrap();
        let service = json!({ "service": { "name": "web", "token": token.trim() } });
        for (file, text) in [
            ("batch.json", r#"[{"register": {"name": "café", "owner": "a"}}]"#),
            ("conf/web.json", &service.to_string()),
            ("conf/unused.json", ""),
            ("history.edn", include_str!("data/corpus/cas-register/good-1.edn")),
            (
                "run/a/history.ndjson",
                include_str!("data/runs/cp/history.ndjson").lines().next().unwrap(),
            ),
            ("scenario.toml", "# A comment.\nunknown = 1"),
            ("schedule.json", "{}"),
            (
                "system.toml",
                "has = ['names']\npromises = ['linearizable']\nserver = 'a'\nadapter = 'b'\n\
                 [needs]\ninstall = ''\ncheck = '''echo >arguments first \\\n second; false'''",
            ),
        ] {
            fs::write(dir.join(file), save(&format!("{text}\n"))).unwrap();
        }

        let _server = serve(
            dir,
            "--tls-cert node.crt --tls-key node.key --tls-client-ca ca.crt --peer-cert node.crt \
             --peer-key node.key --peer-ca ca.crt --cluster-key-file cluster.key \
             --credentials initial-credentials",
        );
        let access = "--endpoints $(cat url) --tls-roots ca.crt --tls-cert node.crt \
            --tls-key node.key --credential-file admin.token --timeout-ms 5000";
        let rows = rows.iter().map(|(line, expected)| (line.replace("$ACCESS", access), *expected));
        assert_outputs(dir, form, &Vec::from_iter(rows));
    };
    std::thread::scope(|scope| {
        for form in forms {
            scope.spawn(move || check_form(form));
        }
    });
}

#[test]
fn the_body_of_a_request_may_have_a_byte_order_mark() {
    let nodes = Nodes::start(1, &[]);
    let body = "\u{feff}{\"owner\":\"café\"}\r\n";
    let response = http(nodes.http_port(0), "PUT", "/v1/cp/names/a", body).unwrap();
    assert_eq!(response.json()["owner"], "café", "{response:?}");
}

#[test]
fn a_setting_is_used_or_rejected_but_never_ignored() {
    let rows = [
        ("QUORATE_SEED=a,b,c quorate serve --exit-with-stdin --data /dev/null", "QUORATE_SEEDS"),
        ("quorate_seeds=a,b,c quorate serve --exit-with-stdin --data /dev/null", "QUORATE_SEEDS"),
        ("QUORATE_DATA_DIR=a quorate serve --exit-with-stdin --data /dev/null", "QUORATE_DATA?"),
        ("QUORATE_DATADIR=a quorate serve --exit-with-stdin --data /dev/null", "QUORATE_DATA?"),
        ("QUORATE_ADVERTISE=a quorate agent --dns off --consul off", "QUORATE_AGENT_ADVERTISE"),
        ("QUORATE_CREDENTAIL=s3cret quorate names $AT", "QUORATE_CREDENTIAL?"),
        ("QUORATE_DATA='\"/volume\"' quorate serve --exit-with-stdin --data /dev/null", "quotes"),
        ("QUORATE_MODE=\"'cp'\" quorate names $AT", "quotes"),
        ("QUORATE_TLS_KEY='-----BEGIN s3cret' quorate names --tls-cert a $AT", "path of a file"),
        ("QUORATE_MODE='cp\r' QUORATE_CREDENTIAL='s3cret\n' quorate names $AT", "exit 0"),
        ("QUORATE_ENDPOINTS=\"$URL, $URL\" quorate names", "exit 0"),
        ("quorate names --endpoints \"$URL , $URL\"", "exit 0"),
        ("quorate names --endpoints $URL,", "exit 0"),
        (
            "umask 022; (quorate backup --endpoints $URL > saved); stat -c 'mode %a' saved",
            "mode 600",
        ),
        ("quorate names --endpoints http://me:s3cret@127.0.0.1:1", "exit 64"),
        (
            "QUORATE_PORT=tcp://a:1 QUORATE_PEER_PORT=tcp://a:1 QUORATE_SERVICE_HOST=a \
             QUORATE_SERVICE_PORT_HTTP=1 QUORATE_FENCING_TOKEN=1 QUORATE_CREDENTIALS=a \
             QUORATE_SEEDS=a QUORATE_VERSION=1 quorate names $AT",
            "exit 0",
        ),
        ("quorate credential new a --write 'billing/*'", "remove the star"),
        ("quorate credential new a --write a/,b/", "repeat it"),
        (
            "QUORATE_DATA='/volume # ssd' quorate serve --exit-with-stdin --data /dev/null",
            "comment",
        ),
        (
            "QUORATE_ALLOW_ANONYMOUS=false quorate serve --exit-with-stdin --data /dev/null",
            "anybody",
        ),
        ("quorate register a --owner o --meta '\u{feff}{}' $AT", "exit 0"),
        ("quorate names --prefix 'billing/*' $AT", "remove the star"),
    ];

    let nodes = Nodes::start(1, &[]);
    let url = format!("http://127.0.0.1:{}", nodes.http_port(0));
    let rows = rows.map(|(line, expected)| {
        (line.replace("$AT", "--endpoints $URL --timeout-ms 30000").replace("$URL", &url), expected)
    });
    assert_outputs(nodes.dir.path(), "", &rows);
}

#[test]
fn an_error_names_the_flag_and_its_file_but_never_a_secret() {
    let scratch = temporary();
    let dir = scratch.path();
    Authority::new().issue(dir, "node", "localhost");
    let key =
        "-----BEGIN PRIVATE KEY-----\ns3cret+s3cret/s3cret+s3cret==\n-----END PRIVATE KEY-----";
    fs::write(dir.join("joined.key"), key.replace('\n', " ")).unwrap();

    // Nothing here connects: each command fails while it checks its settings.
    let serve = "quorate serve --exit-with-stdin --http 127.0.0.1:0 --peer 127.0.0.1:0 --data d";
    let names = "quorate names --endpoints 127.0.0.1:1";
    let mut rows = Vec::new();
    for secret in [key, &format!("quorate_{}s3cret", "0".repeat(64)), &"s3cret+/".repeat(6)] {
        for (line, expected) in [
            (format!("{names} --credential-file='{secret}'"), "--credential-file is not the path"),
            (format!("{names} --tls-cert a --tls-key '{secret}'"), "may be a secret"),
            (format!("QUORATE_TLS_ROOTS='{secret}' {names}"), "QUORATE_TLS_ROOTS is not the path"),
            (format!("QUORATE_TLS_KEY='{secret}' quorate serve --help"), "QUORATE_TLS_KEY]"),
            (format!("{serve} --credentials='{secret}'"), "--credentials is not the path"),
            (format!("quorate agent --config-dir='{secret}'"), "--config-dir"),
            (format!("quorate names --endpoints='{secret}'"), "--endpoints"),
            (format!("quorate provision out -- '{secret}'"), "may be a secret"),
            (format!("{names} '{secret}'"), "may be a secret"),
            (format!("quorate '{secret}'"), "may be a secret"),
        ] {
            rows.push((line, expected));
        }
    }
    for (line, expected) in [
        ("quorate names --endpoints https://me:s3cret,x@127.0.0.1:1", "a password"),
        ("quorate names --endpoints me:s3cret@127.0.0.1:1", "--endpoints"),
        ("quorate names --endpoints 'http://127.0.0.1:1?token=s3cret'", "--endpoints"),
        ("$SERVE --advertise-http ftp://me:s3cret@a", "--advertise-http"),
        ("quorate run --group a --member a --check ftp://me:s3cret@a -- true", "--check"),
        ("quorate run --group a --member a --check-header 'Key s3cret' -- true", "--check-header"),
        ("$NAMES --credential-file missing", "--credential-file: cannot read missing"),
        ("$NAMES --credential-file joined.key", "--credential-file joined.key: "),
        ("$NAMES --tls-roots joined.key", "--tls-roots joined.key: "),
        (
            "$NAMES --tls-roots node.crt --tls-cert node.crt --tls-key joined.key",
            "--tls-key joined.key: cannot use the client certificate: it has no private key",
        ),
        ("$SERVE --tls-cert node.crt --tls-key joined.key", "joined.key"),
        (
            "quorate provision out a=a; cp joined.key out/ca.key; \
             quorate provision out b=b --cluster-id c",
            "ca.key",
        ),
        (
            "quorate names --endpoints http://127.0.0.1:1 --tls-roots node.crt",
            "would ignore the TLS",
        ),
    ] {
        rows.push((line.replace("$NAMES", names).replace("$SERVE", serve), expected));
    }
    assert_outputs(dir, "", &rows);
}

#[test]
fn a_command_works_with_the_settings_of_a_provisioned_server() {
    let scratch = temporary();
    shell(scratch.path(), "quorate provision out node-1=localhost");
    let dir = &scratch.path().join("out/node-1");
    let server =
        serve(dir, "--tls-cert node.crt --tls-key node.key --credentials initial-credentials");

    let settings = fs::read_to_string(dir.join("quorate.env")).unwrap();
    let settings = settings
        .replace("/etc/quorate/", "")
        .replace(":7401", &format!(":{}", server.http_port(0)));
    fs::write(dir.join("loaded"), settings).unwrap();
    let line =
        "set -a; . ./loaded; quorate cluster --credential-file ../admin.token --timeout-ms 30000";
    assert_outputs(dir, "", &[(line, "exit 0")]);
}

/// Sends one request to the server of [`serve`]. Returns the status, or the error.
async fn connect(dir: &Path, roots: &str) -> String {
    let access = match Access::default().tls_roots_file(dir.join(roots)) {
        Ok(access) => access,
        Err(error) => return error.to_string(),
    };
    let url = fs::read_to_string(dir.join("url")).unwrap();
    let client = ServerClient::with_access(&url, &access).unwrap();
    format!("{:?}", client.status("/livez", Duration::from_secs(30)).await)
}

#[tokio::test]
async fn a_ca_file_never_loses_a_certificate() {
    let scratch = temporary();
    let dir = scratch.path();
    let authority = Authority::new();
    authority.issue(dir, "node", "localhost");
    let _server = serve(dir, "--tls-cert node.crt --tls-key node.key");

    let old = Authority::new().pem();
    let new = authority.pem();
    let utf_16 = String::from_iter(new.chars().flat_map(|character| [character, '\0']));
    for (text, expected) in [
        (format!("{}{new}", old.trim_end()), "Ok(200)"),
        (format!("\u{feff}{old}\u{feff}{new}"), "Ok(200)"),
        (format!("{old}{}", new.replace("-----BEGIN", "  -----BEGIN")), "Ok(200)"),
        (format!("{old}#{new}"), "a certificate is incomplete"),
        (format!("{}\n{new}", &old[..99]), "a certificate is incomplete"),
        (old.clone() + &new.replace("CERTIFICATE", "TRUSTED CERTIFICATE"), "openssl x509"),
        (old.clone() + &utf_16, "encodings"),
    ] {
        fs::write(dir.join("ca.crt"), &text).unwrap();
        let result = connect(dir, "ca.crt").await;
        assert!(result.contains(expected), "{result}: {text}");
    }
}

/// Writes two certificates as `openssl req -x509` does, which differ only in their keys.
fn write_self_signed(dir: &Path, change: fn(&mut CertificateParams)) {
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    for name in ["node", "other"] {
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        fs::write(dir.join(format!("{name}.crt")), certificate.pem()).unwrap();
        fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

#[tokio::test]
async fn a_trusted_self_signed_certificate_works_if_it_is_valid_for_the_server() {
    type Change = fn(&mut CertificateParams);
    let rows: [(Change, &str, &str); 6] = [
        (|_| {}, "node.crt", "Ok(200)"),
        (|_| {}, "other.crt", "UnknownIssuer"),
        (|params| params.subject_alt_names.clear(), "node.crt", "NotValidForName"),
        (|params| params.not_after = date_time_ymd(2020, 1, 1), "node.crt", "Expired"),
        (|params| params.not_before = date_time_ymd(4000, 1, 1), "node.crt", "NotValidYet"),
        (
            |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
            "node.crt",
            "InvalidPurpose",
        ),
    ];
    for (change, roots, expected) in rows {
        let scratch = temporary();
        let dir = scratch.path();
        write_self_signed(dir, change);
        let _server = serve(dir, "--tls-cert node.crt --tls-key node.key");
        let result = connect(dir, roots).await;
        assert!(result.contains(expected), "{result}, not {expected}");
    }
}

#[test]
fn a_definition_file_means_what_it_says_or_is_rejected() {
    let nodes = Nodes::start(1, &[]);
    let dir = nodes.dir.path();
    fs::create_dir(dir.join("conf")).unwrap();
    let port = nodes.http_port(0);
    let dry_run = format!("quorate agent --config-dir conf --dry-run --endpoints 127.0.0.1:{port}");

    let mut rows = Vec::new();
    for (fields, expected) in [
        (r#""check": {"ttl": 30}"#, r#""ttl" needs a unit, as in "30s""#),
        (r#""check": {"tcp": ":1", "interval": "1s", "timeout": 5}"#, "needs a unit"),
        (r#""check": {"ttl": "1s"}, "check": {"ttl": "2s"}"#, "appears twice"),
        (r#""check": {"ttl": "1s"}, "Check": {"ttl": "2s"}"#, "appears twice"),
        (r#""check": {"ttl": "1s", "header": {"Authorization": "s3cret"}}"#, "list of values"),
        (r#""meta": {"a_b": "1", "ab": "2"}"#, "exit 0"),
    ] {
        let json = format!(r#"{{"service": {{"name": "web", {fields}}}}}"#);
        rows.push((format!("echo '{json}' > conf/web.json; {dry_run}"), expected));
    }
    rows.push((format!(": > conf/unused.json; {dry_run}"), "exit 0"));
    assert_outputs(dir, "", &rows);
}

#[test]
fn an_agent_serves_each_prefix_of_a_list_and_checks_a_self_signed_service() {
    let scratch = temporary();
    let dir = scratch.path();
    write_self_signed(dir, |_| {});
    let _server = serve(dir, "--tls-cert node.crt --tls-key node.key");

    let url = fs::read_to_string(dir.join("url")).unwrap();
    let check = json!({ "http": format!("{url}/livez"), "interval": "1s" });
    let service = json!({ "service": { "name": "api", "check": check } });
    fs::write(dir.join("api.json"), service.to_string()).unwrap();

    // `Nodes` stops the agent at the end of the test.
    let port = free_port();
    let mut agent = Nodes::unstarted("127.0.0.1", vec![(port, 0)], &[]);
    let mut command = Command::new(quorate_path());
    command.args("agent --config-dir . --registrations saved --tls-roots node.crt".split(' '));
    command.args(["--endpoints", &url, "--dns=off", &format!("--consul=127.0.0.1:{port}")]);
    command.envs([("QUORATE_PREFIX", "web, api"), ("SSL_CERT_FILE", "node.crt")]);
    agent.restart_by(0, |_| {
        command.current_dir(dir).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
    });

    until("the service is listed", || {
        let response = http(port, "GET", "/v1/health/service/api?passing", "");
        response.is_ok_and(|response| response.status == 200 && response.json()[0].is_object())
    });
}
