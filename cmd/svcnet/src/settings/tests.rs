use std::path::{Path, PathBuf};

use clap::Arg;
use svcnet_api::types::CidrList;

use super::file::find_config_path;
use super::sources::with_settings;
use super::*;

fn flag(name: &'static str) -> Arg {
    Arg::new(name.replace('-', "_")).long(name)
}

fn command() -> Command {
    Command::new("svcnet").subcommand(
        Command::new("agent").args([
            flag("config"),
            flag("cluster-cidr")
                .default_value("10.244.0.0/16")
                .value_parser(str::parse::<CidrList>),
            flag("disable"),
            flag("mtu").value_parser(clap::value_parser!(u32)),
        ]),
    )
}

fn parse_file(text: &str) -> Result<File, ConfigError> {
    File::parse(Path::new("/etc/x.yaml"), text)
}

fn parse(file: File, args: &[&str]) -> anyhow::Result<(ArgMatches, SettingSources)> {
    let args: Vec<OsString> = args.iter().map(OsString::from).collect();
    let sources = SettingSources::new(&args, Some(file));
    let matches = sources.parse(command(), &args)?;
    let (_, role_matches) = matches.subcommand().unwrap();
    Ok((role_matches.clone(), sources))
}

#[track_caller]
fn assert_cluster_cidr(matches: &ArgMatches, expected: &str) {
    let expected: CidrList = expected.parse().unwrap();
    assert_eq!(matches.get_one::<CidrList>("cluster_cidr"), Some(&expected));
}

fn config_path(args: &[&str]) -> Option<PathBuf> {
    let args: Vec<OsString> = args.iter().map(OsString::from).collect();
    find_config_path(&args)
}

#[test]
fn a_flag_overrides_the_file_and_the_file_overrides_the_default() {
    let config = parse_file("cluster-cidr: 10.1.0.0/16\ndisable: [dns, proxy]\n").unwrap();
    let without_flag = ["svcnet", "agent"];
    let with_flag = ["svcnet", "agent", "--cluster-cidr", "10.2.0.0/16"];

    let (matches, sources) = parse(File::default(), &without_flag).unwrap();
    assert_cluster_cidr(&matches, "10.244.0.0/16");
    assert!(!sources.is_set("cluster-cidr"));

    let (matches, sources) = parse(config.clone(), &with_flag).unwrap();
    assert_cluster_cidr(&matches, "10.2.0.0/16");
    assert!(sources.is_set("cluster-cidr"));

    let (matches, sources) = parse(config, &without_flag).unwrap();
    assert_cluster_cidr(&matches, "10.1.0.0/16");
    assert!(sources.is_set("cluster-cidr"));
    assert_eq!(matches.get_one::<String>("disable").unwrap(), "dns,proxy");
}

#[test]
fn all_problems_of_a_file_are_reported_with_a_remedy() {
    let error = parse_file("cluster-cird: 10.1.0.0/16\nnonsense: 1\ndisable: {a: b}\n").unwrap_err();
    let text = error.to_string();

    assert!(text.starts_with("the configuration has 3 problems"), "{text}");
    assert!(text.contains("/etc/x.yaml: unknown key cluster-cird: did you mean cluster-cidr?"));
    assert!(text.contains("/etc/x.yaml: disable: must be one value or a list"));

    assert!(parse_file("a: [").is_err());
    assert!(parse_file("cluster-cidr:\n").unwrap().values.is_empty());
    assert!(parse_file("").is_ok());
    assert!(parse_file("# nothing\n").is_ok());
}

#[test]
fn invalid_values_are_reported_together_by_the_names_that_the_user_gave_them() {
    let config = parse_file("cluster-cidr: 10.244.0.0/99\n").unwrap();

    let error = parse(config, &["svcnet", "agent", "--mtu=x"]).unwrap_err();
    let text = error.downcast::<ConfigError>().unwrap().to_string();
    assert!(
        text.contains("/etc/x.yaml: cluster-cidr (--cluster-cidr): \"10.244.0.0/99\" is not"),
        "{text}"
    );
    assert!(text.contains("--mtu: \"x\": invalid digit"), "{text}");

    let unknown = parse(File::default(), &["svcnet", "agent", "--nonsense"]).unwrap_err();
    assert!(unknown.is::<clap::Error>());
}

#[test]
fn the_file_is_found_before_the_arguments_are_parsed() {
    assert_eq!(
        config_path(&["svcnet", "server", "--config", "/a"]),
        Some("/a".into())
    );
    assert_eq!(
        config_path(&["svcnet", "server", "--config=/a"]),
        Some("/a".into())
    );
    assert_eq!(
        config_path(&["svcnet", "pod", "run", "x", "--", "y", "--config", "/a"]),
        None
    );
}

#[test]
fn only_the_command_that_writes_a_named_file_may_miss_it() {
    let args = ["svcnet", "agent", "--config", "/nowhere/svcnet.yaml"].map(OsString::from);

    let error = SettingSources::read(&args, &command(), FileRequirement::MustExist).unwrap_err();
    let text = error.to_string();
    assert!(text.contains("/nowhere/svcnet.yaml (--config): "), "{text}");

    let sources = SettingSources::read(&args, &command(), FileRequirement::MayBeMissing).unwrap();
    assert_eq!(sources.path(), Path::new("/nowhere/svcnet.yaml"));
}

#[test]
fn all_boolean_flags_accept_the_same_spellings() {
    for flag in [
        "disable-agent",
        "ingress",
        "strict-arp",
        "take-over",
        "wireguard-relay",
    ] {
        for (suffix, expected) in [
            ("", true),
            ("=false", false),
            (" false", false),
            (" true --mtu 1400", true),
        ] {
            let line = format!("svcnet server --{flag}{suffix}");
            let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let sources = SettingSources::new(&args, Some(File::default()));

            let matches = sources.parse(crate::cli::command(), &args).unwrap();
            let (_, server_matches) = matches.subcommand().unwrap();
            let value = server_matches.get_one::<bool>(&flag.replace('-', "_"));
            assert_eq!(value, Some(&expected), "{line}");
        }
    }
}

#[test]
fn help_does_not_print_secrets_from_the_file() {
    let token = Arg::new("token").long("token");
    let command = command().mut_subcommand("agent", |agent| agent.arg(token));
    let text = "token: s3cret\nmtu: 1234\n";
    let file = File::parse(Path::new("/etc/x.yaml"), text).unwrap();

    let mut command = with_settings(command, &file);
    let help = command
        .find_subcommand_mut("agent")
        .unwrap()
        .render_long_help()
        .to_string();

    assert!(help.contains("1234"), "{help}");
    assert!(!help.contains("s3cret"), "{help}");
}

#[test]
fn yaml_errors_address_users() {
    assert_eq!(
        parse_file("mtu: 1400\nmtu: 1300\n").unwrap_err().to_string(),
        "/etc/x.yaml: line 2: mtu is set twice: remove one, or give several values as a list"
    );

    let documents = parse_file("mtu: 1400\n---\nmtu: 1300\n").unwrap_err().to_string();
    assert!(documents.contains("only single YAML document"), "{documents}");
}

#[test]
fn settings_of_k3s_get_their_equivalent() {
    assert_eq!(
        parse_file("service-cidr: 10.43.0.0/16\n")
            .unwrap_err()
            .to_string(),
        "/etc/x.yaml: unknown key service-cidr: this is a setting of k3s; use service-cluster-ip-range"
    );

    let result = parse(File::default(), &["svcnet", "agent", "--flannel-backend=host-gw"]);
    let text = result.unwrap_err().to_string();
    assert!(
        text.contains("use --overlay (vxlan, direct for host-gw"),
        "{text}"
    );
}

#[test]
fn a_long_hexadecimal_token_keeps_its_spelling() {
    let file = parse_file("token: 0x0123456789abcdef0123456789abcdef\n").unwrap();
    assert_eq!(file.values["token"], "0x0123456789abcdef0123456789abcdef");
}
