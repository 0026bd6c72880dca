use super::*;

/// Compares a hosts.toml with the expected text, except for the comment in its first line.
#[track_caller]
fn assert_hosts_file(file: &str, expected: &str) {
    let (_comment, content) = file.split_once('\n').unwrap();
    assert_eq!(content, expected.trim_start());
}

fn problems(text: &str) -> String {
    Registries::parse(text).unwrap_err().problems.join("\n")
}

#[test]
fn mirrors_keep_their_order_and_get_the_tls_settings_of_their_own_host() {
    let text = r#"
mirrors:
  docker.io:
    endpoint: ["https://z.example:5000/", "a.example/v2/hub", "z.example:5000", "localhost:5000", "docker.io"]
  "[fd00::1]:5000":
    endpoint: ["http://[fd00::1]:5000"]
configs:
  z.example:5000:
    tls: {ca_file: /etc/my "ca".pem, cert_file: /c, key_file: /k}
"#;
    let registries = Registries::parse(text).unwrap();

    let files = registries.hosts_files();

    assert_eq!(files.len(), 3, "{files:?}");
    assert_hosts_file(
        &files["[fd00::1]:5000"],
        r#"
server = "https://[fd00::1]:5000/v2"

[host]

[host."http://[fd00::1]:5000/v2"]
capabilities = ["pull", "resolve"]
"#,
    );
    assert_hosts_file(
        &files["docker.io"],
        r#"
server = "https://registry-1.docker.io/v2"

[host]

[host."https://z.example:5000/v2"]
capabilities = ["pull", "resolve"]
ca = "/etc/my \"ca\".pem"
client = [["/c", "/k"]]

[host."https://a.example/v2/hub"]
capabilities = ["pull", "resolve"]
override_path = true

[host."http://localhost:5000/v2"]
capabilities = ["pull", "resolve"]
"#,
    );
    assert_hosts_file(
        &files["z.example:5000"],
        r#"
server = "https://z.example:5000/v2"
ca = "/etc/my \"ca\".pem"
client = [["/c", "/k"]]

[host]
"#,
    );
}

#[test]
fn the_wildcard_applies_to_registries_without_their_own_entry() {
    let text = r#"
mirrors:
  "*": {endpoint: [m.example]}
configs:
  docker.io:
  private.example: {auth: {identity_token: t}}
  "*": {tls: {insecure_skip_verify: true}}
"#;
    let registries = Registries::parse(text).unwrap();

    let files = registries.hosts_files();

    assert_eq!(files.len(), 3, "{files:?}");
    assert_hosts_file(
        &files["_default"],
        r#"
skip_verify = true

[host]

[host."https://m.example/v2"]
capabilities = ["pull", "resolve"]
skip_verify = true
"#,
    );
    assert_hosts_file(
        &files["docker.io"],
        r#"
server = "https://registry-1.docker.io/v2"

[host]

[host."https://m.example/v2"]
capabilities = ["pull", "resolve"]
skip_verify = true
"#,
    );
    assert_hosts_file(
        &files["private.example"],
        r#"
server = "https://private.example/v2"

[host]
"#,
    );
}

#[test]
fn credentials_keep_their_spelling_and_reach_docker_hub_under_any_of_its_names() {
    for key in ["docker.io", "https://index.docker.io/v1/", "registry-1.docker.io"] {
        for password in [
            "0123",
            "1e3",
            "no",
            "0x1F",
            "1.50",
            "089",
            "123456789012345678901234",
        ] {
            let text = format!(
                "\
configs:
  {key}:
    auth:
      username: 7
      password: {password}
    tls:
      ca_file:
"
            );

            let registries = Registries::parse(&text).unwrap();
            let credentials = registries.credentials();
            assert_eq!(
                Vec::from_iter(credentials.keys().copied()),
                ["index.docker.io", "registry-1.docker.io"]
            );
            assert_eq!(
                credentials["registry-1.docker.io"].password.as_deref(),
                Some(password)
            );
        }
    }
}

#[test]
fn empty_files_and_sections_are_valid() {
    for text in ["", "# none yet\n", "---\n", "mirrors:\nconfigs: {}\n"] {
        assert_eq!(
            Registries::parse(text).unwrap(),
            Registries::default(),
            "{text:?}"
        );
    }
}

#[test]
fn errors_have_the_field_and_the_remedy_but_no_password() {
    #[rustfmt::skip]
    let cases = [
        ("- a", "the file must be a mapping"),
        ("mirror: {}", "unknown field mirror: did you mean mirrors?"),
        ("mirrors: {a.io: {endpoint: b.io}}", "mirrors.a.io.endpoint must be a list"),
        ("mirrors: {a.io: {endpoint: [ftp://b.io]}}", "mirrors.a.io.endpoint[0] must start with https://"),
        ("mirrors: {a.io: {endpoint: ['b.io:65536']}}", "endpoint[0] must have a host name"),
        ("mirrors: {a.io: {endpoint: ['b.io/\"]']}}", "endpoint[0] must have only letters"),
        ("mirrors: {a.io: {endpoint: ['https://u:SECRET@b.io']}}", "must not contain credentials"),
        ("mirrors: {a.io: {rewrite: {a: b}}}", "mirrors.a.io.rewrite needs k3s's fork"),
        ("mirrors: {'..': {}}", "the key \"..\" of mirrors must have a host name"),
        ("mirrors: {a.io/../../etc: {}}", "must not have a path"),
        ("mirrors: {'*.a.io': {}}", "must have a host name"),
        ("configs: {a.io: {}, 'https://a.io': {}}", "repeats the host"),
        ("configs: {'u:SECRET@a.io': {}}", "must not contain credentials"),
        ("configs: {a.io: {auth: SECRET}}", "configs.a.io.auth must be a mapping"),
        ("configs: {a.io: {auth: {password: SECRET}}}", "needs both username and password"),
        ("configs: {a.io: {auth: {auth: SECRET}}}", "in Base64"),
        ("configs: {a.io: {tls: {cert_file: /c}}}", "needs both cert_file and key_file"),
        ("configs: {a.io: {tls: {insecure_skip_verify: 'true'}}}", "true or false, without quotes"),
        ("configs:\n  a.io:\n    auth:\n      password: SECRET\n     username: u\n", "line 5"),
        ("configs:\n  a.io:\n    auth:\n      password: *SECRET\n", "line 4"),
        ("configs:\n  a.io:\n    auth:\n      password: !SECRET\n", "passwords in quotes"),
    ];

    for (text, expected) in cases {
        let found = problems(text);
        assert!(found.contains(expected), "{text}: {found}");
        assert!(!found.contains("SECRET"), "{text}: {found}");
    }
}

#[test]
fn files_are_checked_and_ineffective_or_exposed_credentials_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("registries.yaml");
    let ca = dir.path().join("ca.pem");

    let text = format!(
        "\
configs:
  a.io:
    auth:
      auth: dTpw
    tls:
      ca_file: {}
  '*':
    auth:
      auth: dTpw
",
        ca.display()
    );

    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();

    assert!(read(&path).unwrap_err().problems[0].contains("ca.pem\" cannot be read"));

    fs::write(&ca, [0x30, 0x82]).unwrap();
    assert!(read(&path).unwrap_err().problems[0].contains("must contain a certificate in PEM"));

    fs::write(&ca, "-----BEGIN CERTIFICATE-----\n").unwrap();
    let warnings = read(&path).unwrap().warnings;
    assert!(warnings[0].contains("no effect"), "{warnings:?}");
    assert!(warnings[1].contains("chmod 600"), "{warnings:?}");

    assert!(read(dir.path()).is_err());
}

#[test]
fn the_deprecated_auths_may_be_empty() {
    for text in ["auths: {}", "auths: null"] {
        assert_eq!(Registries::parse(text).unwrap(), Registries::default());
    }
    assert!(problems("auths: {a.example: {username: a, password: b}}").contains("configs.HOST.auth"));
}
