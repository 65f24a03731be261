//! Tests of the written files. `tests/smoke.rs` starts servers from them.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Parser;
use quorate_api::UnixMillis;
use quorate_server::{ClusterCredentials, CredentialsFile, TokenHash};
use quorate_table::IssuedToken;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, DnValue, GeneralSubtree, IsCa,
    KeyPair, NameConstraints, date_time_ymd,
};
use tempfile::{TempDir, tempdir};
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::server::ParsedCertificate;

use super::access_tokens::AccessTokens;
use super::{NO_CREDENTIALS, ProvisionArgs, is_missing_or_empty, plan};

const FIRST_RUN: &str = "@/out db1=10.0.0.1 db2=db2.example.com db3=fd00::3";

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    args: ProvisionArgs,
}

/// A temporary directory, for which `@` stands in command lines.
struct Scratch(TempDir);

impl Scratch {
    fn new() -> Self {
        Self(tempdir().unwrap())
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }

    fn text(&self, file: &str) -> String {
        fs::read_to_string(self.path(file)).unwrap()
    }

    fn parse(&self, line: &str) -> Result<ProvisionArgs, clap::Error> {
        let words = line.split(' ').map(|word| word.replace('@', self.0.path().to_str().unwrap()));
        Ok(CommandLine::try_parse_from(["provision".to_owned()].into_iter().chain(words))?.args)
    }

    fn provision(&self, line: &str) {
        let args = self.parse(line).unwrap();
        let is_first_run = is_missing_or_empty(&args.dir);
        plan(&args, is_first_run).unwrap().0.write(&args.dir, is_first_run).unwrap();
    }

    fn assert_rejects(&self, line: &str, expected: &str) {
        let reason = match self.parse(line) {
            Ok(args) => plan(&args, is_missing_or_empty(&args.dir)).err().expect(line).0,
            Err(error) => error.to_string(),
        };
        assert!(reason.contains(expected), "{line}: {reason}");
    }

    /// Writes a CA as `NAME.crt` and `NAME.key`.
    fn write_ca(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let country = DnValue::PrintableString("DE".try_into().unwrap());
        params.distinguished_name.push(DnType::CountryName, country);
        change(&mut params);

        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        fs::write(self.path(&format!("{name}.crt")), certificate.pem()).unwrap();
        fs::write(self.path(&format!("{name}.key")), key.serialize_pem()).unwrap();
    }

    fn has_name(&self, file: &str, name: &str) -> bool {
        let der = CertificateDer::from_pem_file(self.path(file)).unwrap();
        let certificate = ParsedCertificate::try_from(&der).unwrap();
        verify_server_name(&certificate, &name.try_into().unwrap()).is_ok()
    }
}

/// Returns all files below a path with their contents, and checks that everything is private.
fn private_files(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mode = fs::metadata(path).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0, "{}", path.display());

    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| private_files(&entry.unwrap().path())).collect(),
        Err(_) => [(path.to_owned(), fs::read(path).unwrap())].into(),
    }
}

#[test]
fn each_machine_gets_a_certificate_for_its_own_names_only() {
    let scratch = Scratch::new();
    scratch.provision(FIRST_RUN);

    for (name, host) in [("db1", "10.0.0.1"), ("db2", "db2.example.com"), ("db3", "fd00::3")] {
        let file = format!("out/{name}/node.crt");
        assert!(scratch.has_name(&file, host));
        assert_eq!(scratch.has_name(&file, "db1.quorate"), name == "db1");
    }
    let settings = scratch.text("out/db3/quorate.env");
    assert!(settings.contains("=10.0.0.1:7501,db2.example.com:7501,[fd00::3]:7501\n"));
    assert!(settings.contains("QUORATE_PEER=[::]:7501\n"));
}

#[test]
fn a_later_run_changes_only_its_machines_and_the_list_of_servers() {
    let scratch = Scratch::new();
    scratch.provision(FIRST_RUN);
    assert!(scratch.text("out/db1/initial-credentials").contains(r#""admin":true"#));
    let before = private_files(&scratch.path("out"));

    scratch.provision("@/out db4=10.0.0.4 db1=10.0.0.1 --cluster-id abc");
    let after = private_files(&scratch.path("out"));
    let changed = before.keys().filter(|file| before[*file] != after[*file]).cloned();
    let expected = [
        "admin",
        "db1/initial-credentials",
        "db1/node.crt",
        "db1/node.key",
        "db1/quorate.env",
        "servers",
    ];
    assert_eq!(changed.collect::<Vec<_>>(), expected.map(|file| scratch.path("out").join(file)));

    for name in ["db1", "db4"] {
        assert_eq!(scratch.text(&format!("out/{name}/initial-credentials")), NO_CREDENTIALS);
        let settings = scratch.text(&format!("out/{name}/quorate.env"));
        assert!(settings.contains("QUORATE_CLUSTER_ID=abc\n"));
    }
}

#[test]
fn a_renewal_needs_no_cluster_id_and_changes_only_the_certificates() {
    let scratch = Scratch::new();
    scratch.assert_rejects("@/out --renew", "has no secrets");
    scratch.provision(FIRST_RUN);
    let before = private_files(&scratch.path("out"));

    scratch.provision("@/out --renew");
    for (file, content) in private_files(&scratch.path("out")) {
        assert_eq!(content != before[&file], file.file_stem().unwrap() == "node", "{file:?}");
    }
}

#[test]
fn a_restore_gets_the_directorys_access_tokens_unless_the_backup_has_revoked_them() {
    let scratch = Scratch::new();
    scratch.provision(FIRST_RUN);
    let dir = scratch.path("out");
    let tokens = AccessTokens::read(&dir).unwrap();
    let lines =
        |backup: &ClusterCredentials| tokens.lines(&dir, backup, CredentialsFile::default());
    let own = TokenHash::of(scratch.text("out/admin.token").trim().as_bytes());

    // The backup has only an earlier access token of the admin.
    let initial = CredentialsFile::parse(&scratch.text("out/initial-credentials")).unwrap();
    let rights = initial.tokens[&own].clone();
    let earlier = TokenHash::of(b"earlier");
    let issued =
        IssuedToken { name: rights.name.clone(), created_at: UnixMillis(0), expires_at: None };
    let mut backup = ClusterCredentials { generation: 1, ..ClusterCredentials::default() };
    backup.rights.insert(rights.name.clone(), rights);
    backup.tokens.insert(earlier, issued);
    assert!(lines(&backup).unwrap().contains(&own.to_hex()));
    assert_eq!(tokens.other_admins(&backup), [format!("admin {}", earlier.id())]);

    backup.revoked.insert(own);
    assert!(lines(&backup).unwrap_err().0.contains("admin.token was revoked before the backup"));
}

#[test]
fn the_credentials_file_of_an_earlier_release_is_not_copied() {
    let scratch = Scratch::new();
    scratch.provision(FIRST_RUN);
    fs::rename(scratch.path("out/initial-credentials"), scratch.path("out/credentials")).unwrap();

    scratch.provision("@/out db1=10.0.0.1 db4=10.0.0.4 --cluster-id abc");
    scratch.provision("@/out --kubernetes shop");
    for dir in ["db1", "db4", "pods"] {
        assert_eq!(scratch.text(&format!("out/{dir}/initial-credentials")), NO_CREDENTIALS);
    }
}

#[test]
fn the_pods_share_a_certificate_that_can_be_renewed() {
    let scratch = Scratch::new();
    scratch.provision("@/out --kubernetes shop");
    let first = scratch.text("out/pods/tls.crt");
    scratch.provision("@/out --kubernetes shop");

    assert_ne!(scratch.text("out/pods/tls.crt"), first);
    assert_eq!(private_files(&scratch.path("out/pods")).len(), 6);
    assert!(scratch.text("out/pods/initial-credentials").contains(r#""admin":true"#));
    for name in ["quorate-15.quorate", "quorate-cp", "quorate-2.quorate.shop.svc", "localhost"] {
        assert!(scratch.has_name("out/pods/tls.crt", name), "{name}");
    }
}

#[test]
fn the_key_of_an_own_ca_is_used_but_not_copied() {
    let scratch = Scratch::new();
    scratch.write_ca("old", |_| {});
    scratch.write_ca("own", |_| {});
    let both = scratch.text("old.crt") + &scratch.text("own.crt");
    fs::write(scratch.path("both.crt"), &both).unwrap();

    scratch.provision("@/out db1=10.0.0.1 --ca-cert @/both.crt --ca-key @/own.key");
    assert_eq!(scratch.text("out/db1/ca.crt"), both);
    assert!(scratch.text("out/db1/quorate.env").contains("QUORATE_BOOTSTRAP_EXPECT=1\n"));

    scratch.assert_rejects("@/out db2=10.0.0.2 --cluster-id abc", "as --ca-key");
    scratch.provision("@/out db2=10.0.0.2 --cluster-id abc --ca-key @/own.key");
}

#[test]
fn a_certificate_of_an_intermediate_ca_is_followed_by_its_chain() {
    let scratch = Scratch::new();
    let root =
        CertifiedIssuer::self_signed(CertificateParams::default(), KeyPair::generate().unwrap())
            .unwrap();

    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.distinguished_name.push(DnType::CommonName, "intermediate");
    let key = KeyPair::generate().unwrap();
    let intermediate = params.signed_by(&key, &root).unwrap().pem();
    fs::write(scratch.path("ca.crt"), &intermediate).unwrap();
    fs::write(scratch.path("ca.key"), key.serialize_pem()).unwrap();

    let line = "@/out db1=10.0.0.1 --ca-cert @/ca.crt --ca-key @/ca.key";
    scratch.assert_rejects(line, "without its root");

    let chain = intermediate + &root.pem();
    fs::write(scratch.path("ca.crt"), &chain).unwrap();
    scratch.provision(line);
    assert!(scratch.has_name("out/db1/node.crt", "db1.quorate"));
    assert!(scratch.text("out/db1/node.crt").ends_with(&chain));
}

#[test]
fn an_unfit_ca_is_rejected() {
    let scratch = Scratch::new();
    scratch.write_ca("leaf", |params| params.is_ca = IsCa::ExplicitNoCa);
    scratch.write_ca("expired", |params| params.not_after = date_time_ymd(2020, 1, 1));
    scratch.write_ca("narrow", |params| {
        let permitted_subtrees = vec![GeneralSubtree::DnsName("example.com".to_owned())];
        let excluded_subtrees = Vec::new();
        params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees });
    });

    for (certificate, key, reason) in [
        ("leaf.crt", "leaf.key", "not a CA"),
        ("expired.crt", "expired.key", "has expired"),
        ("narrow.crt", "narrow.key", "servers would reject"),
        ("narrow.crt", "leaf.key", "no certificate (PEM) for the key"),
        ("narrow.crt", "narrow.crt", "PKCS #8"),
        ("narrow.key", "narrow.key", "remove the private key"),
    ] {
        let line = format!("@/out db1=10.0.0.1 --ca-cert @/{certificate} --ca-key @/{key}");
        scratch.assert_rejects(&line, reason);
    }
}

#[test]
fn bad_arguments_are_rejected_with_advice() {
    let scratch = Scratch::new();
    scratch.provision(FIRST_RUN);
    let sixteen = Vec::from_iter((1..=16).map(|at| format!("db{at}=10.0.0.{at}"))).join(" ");

    for (line, reason) in [
        ("@/new db1", "expected NAME=HOST"),
        ("db1=10.0.0.1 db2=10.0.0.2", "name a directory first"),
        (&format!("@/new {sixteen}"), "at most 15 servers"),
        ("@/new ../db1=10.0.0.1", "lowercase letters"),
        ("@/new credentials=10.0.0.1", "choose another"),
        ("@/new db1=10.0.0.1:7501", "without a port"),
        ("@/new db1=10.0.0.256", "IP address or host name"),
        ("@/new db1=0.0.0.0", "the machine's own address"),
        ("@/new db1=a';b", "IP address or host name"),
        ("@/new db1=10.0.0.1 db1=10.0.0.2", "of its own"),
        ("@/new db1=a db2=A", "of its own"),
        ("@/new db1=10.0.0.1 --cluster-id abc", "has no secrets"),
        ("@/new db1=10.0.0.1 --ca-key @/out/ca.key", "needs --ca-cert"),
        ("@ db1=10.0.0.1", "pass a new directory"),
        (FIRST_RUN, "add --cluster-id"),
        ("@/out db1=a --restore @/out/servers", "backup"),
        ("@/out db1=a --restore @/missing", "missing"),
        ("@/out db1=a --restore @/a --cluster-id abc", "cannot be used with"),
        ("@/out --restore @/a --kubernetes shop", "cannot be used with"),
        ("@/out --restore @/a", "NAME=HOST"),
        ("@/out db4=10.0.0.4 --cluster-id=", "expected the id"),
        ("@/out db4=10.0.0.1 --cluster-id abc", "delete its line"),
        ("@/out db4=a --cluster-id abc --ca-cert @/a --ca-key @/b", "has a CA already"),
    ] {
        scratch.assert_rejects(line, reason);
    }
}

#[test]
fn a_failure_to_write_changes_no_file() {
    let scratch = Scratch::new();
    scratch.provision(FIRST_RUN);
    fs::rename(scratch.path("out/db3/install"), scratch.path("out/db4")).unwrap();
    let before = private_files(&scratch.path("out"));

    let args = scratch.parse("@/out db1=10.0.0.1 db4=10.0.0.4 --cluster-id abc").unwrap();
    assert!(plan(&args, false).unwrap().0.write(&args.dir, false).is_err());
    assert_eq!(private_files(&scratch.path("out")), before);
}
