//! `svcnet lab`: clusters of network namespaces.

mod args;
mod images;
mod logs;
mod relay;

use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context as _, anyhow, bail};
use nix::sys::signal::Signal;
use svcnet_lab::list;
use svcnet_lab::names::{LAB_VARIABLE, LabName, NodeId, Stack, default_lab};
use svcnet_lab::node::{self, StopScope};
use svcnet_lab::pods::{self, PodOptions};
use svcnet_lab::up::{self, Interrupted, Outcome, Progress, UpOptions};
use svcnet_lab::{bgp_router, down, exec, interrupt, router, state};
use svcnet_lab_kubelet::images::engine::{Engine, EngineKind};
use svcnet_text::table;

pub(crate) use self::args::Args;
use self::args::{
    Command, Containers, Format, ListArgs, NodeCommand, PodCommand, PodRunArgs, SiteCommand, StopSignal,
    UpArgs,
};

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    let requested = match &args.command {
        Command::Up(UpArgs { name, .. })
        | Command::Down { name, .. }
        | Command::List(ListArgs { name, .. }) => name.clone(),
        _ => None,
    };
    let requested = match (requested, args.lab) {
        (Some(name), Some(lab)) if name != lab => {
            bail!("conflicting lab names: {name}, and --lab {lab}")
        }
        (name, lab) => name.or(lab),
    };
    let name = match &requested {
        Some(name) => name.clone(),
        None => default_lab().parse().context(LAB_VARIABLE)?,
    };

    if !args.command.works_without_root() && !nix::unistd::geteuid().is_root() {
        bail!("a lab needs root to create network namespaces: try again with sudo");
    }

    match args.command {
        Command::Up(args) => return create_lab(name, args),
        Command::Down { all: true, .. } => {
            if let Some(name) = requested {
                bail!("conflicting flags: --all, and --lab {name}");
            }
            for lab in state::labs() {
                remove_lab(&lab)?;
            }
        }
        Command::Down { .. } => remove_lab(&name)?,
        Command::List(args) => print_list(args.output, requested.as_ref())?,
        Command::Exec(args) => match exec::exec(&name, &args.member, &args.command)? {},
        Command::Pod(PodCommand::Run(args)) => run_pod(&name, args)?,
        Command::Pod(PodCommand::Rm { pod }) => {
            pods::remove(&name, &pod)?;
            println!("removed pod {pod}");
        }
        Command::Image(command) => images::run(&name, command)?,
        Command::Node(command) => run_node(&name, command)?,
        Command::Site(SiteCommand::Renumber { site }) => {
            let address = router::renumber(&name, &site)?;
            println!("the router of {site} has the address {address}");
        }
        Command::Logs(args) => logs::print(&name, &args)?,
        Command::Ui => relay::print_address(&name)?,
        Command::Kubeconfig => relay::print_kubeconfig(&name)?,
        Command::Relay => relay::run(&name)?,
    }

    Ok(ExitCode::SUCCESS)
}

fn remove_lab(name: &LabName) -> anyhow::Result<()> {
    match down::down(name)? {
        Some(removed) => println!(
            "removed lab \"{name}\": {} processes, {} network namespaces",
            removed.processes, removed.namespaces
        ),
        None => println!("lab {name} does not exist"),
    }
    Ok(())
}

fn create_lab(name: LabName, args: UpArgs) -> anyhow::Result<ExitCode> {
    let server_args = [args.agent_arg.clone(), args.server_arg].concat();
    let options = UpOptions {
        name: name.clone(),
        nodes: args.nodes,
        sites: args.site.try_into().map_err(|error| anyhow!("--site: {error}"))?,
        stack: if args.dual_stack {
            Stack::Dual
        } else {
            Stack::Single
        },
        binary: std::env::current_exe().context("find the path of this binary")?,
        server_args,
        agent_args: args.agent_arg,
        engines: match args.containers {
            None => Vec::new(),
            Some(Containers::Auto) => vec![EngineKind::Podman, EngineKind::Containerd],
            Some(Containers::Podman) => vec![EngineKind::Podman],
            Some(Containers::Containerd) => vec![EngineKind::Containerd],
        },
        keep: args.keep,
    };

    if args.dry_run {
        print!("{}", up::plan(&options)?);
        return Ok(ExitCode::SUCCESS);
    }

    let keep = options.keep;
    if args.bgp {
        // Fail before anything is created if BIRD is missing.
        bgp_router::program()?;
    }
    interrupt::catch().context("catch signals")?;

    let started_at = Instant::now();
    let is_terminal = io::stderr().is_terminal();
    let outcome = up::up(options, &|step: Progress| {
        // Scripts only need the result.
        if is_terminal || matches!(step, Progress::Waiting(_)) {
            print_to_stderr(format_args!(
                "{:6.3} s  {step}",
                started_at.elapsed().as_secs_f64()
            ));
        }
    });

    match outcome {
        Ok(Outcome::Made) => println!(
            "lab \"{name}\" is up after {:.2} s",
            started_at.elapsed().as_secs_f64()
        ),
        Ok(Outcome::WasUp) => println!("lab \"{name}\" is already up"),
        Err(error) => {
            let Some(Interrupted(signal)) = error.downcast_ref() else {
                return Err(error);
            };
            let state = if keep {
                format!(
                    "lab {name} is incomplete: `svcnet lab down{}` removes it",
                    name.option()
                )
            } else {
                format!("removed lab \"{name}\"")
            };
            print_to_stderr(format_args!("svcnet: interrupted: {state}"));
            // The shell's convention for a program that was terminated by a signal.
            return Ok(ExitCode::from(128 + u8::try_from(*signal as i32)?));
        }
    }

    finish_up(&name, args.bgp)?;
    Ok(ExitCode::SUCCESS)
}

fn finish_up(name: &LabName, with_bgp: bool) -> anyhow::Result<()> {
    if with_bgp {
        let socket = bgp_router::start(name)?;
        println!(
            "client is a BGP router with AS {}: birdc -s {} show protocols",
            bgp_router::ASN,
            socket.display()
        );
    }

    match Engine::open(&state::LabDir::of(name).engine())? {
        Some(engine) => print_hints_with_images(name, engine.kind()),
        None => print_hints(name),
    }
    Ok(())
}

/// Prints a line to stderr. Ignores errors: if the terminal was closed, the lab must still be removed.
fn print_to_stderr(line: fmt::Arguments<'_>) {
    _ = writeln!(io::stderr(), "{line}");
}

fn print_hints(lab: &LabName) {
    let option = lab.option();
    println!(
        "
Open a shell in which kubectl uses the lab:
  svcnet lab exec{option} n1

In that shell, try:
  kubectl create deployment shop --image=myapp:v1 --replicas=2
  kubectl expose deployment shop --port=80
  kubectl exec -it deploy/shop -- sh   # a shell in a pod; try: curl http://shop
  kubectl create ingress shop --rule='shop.test/*=shop:80'
  curl -H 'Host: shop.test' http://172.30.0.11

Add a canary for requests with the header `X-Beta: always`:
  kubectl create deployment beta --image=myapp:v2
  kubectl expose deployment beta --port=80
  kubectl create ingress beta --rule='shop.test/*=beta:80' \\
    --annotation=nginx.ingress.kubernetes.io/canary=true \\
    --annotation=nginx.ingress.kubernetes.io/canary-by-header=X-Beta
  curl -H 'Host: shop.test' -H 'X-Beta: always' http://172.30.0.11

Pods run as processes on this machine. svcnet emulates images such as myapp and nginx;
any other image responds with its name.
`svcnet lab image add{option}` runs your own program.
`svcnet lab ui{option}` shows the lab in a browser.
`svcnet lab down{option}` removes the lab."
    );
}

fn print_hints_with_images(lab: &LabName, engine: EngineKind) {
    let option = lab.option();
    println!(
        "
Open a shell in which kubectl uses the lab:
  svcnet lab exec{option} n1

In that shell, try:
  kubectl create deployment web --image=nginx --replicas=2
  kubectl expose deployment web --port=80
  kubectl exec -it deploy/web -- sh   # a shell in a pod; try: curl http://web

Pods run real images, which {engine} pulls and stores on this machine.
`svcnet lab down{option}` removes the lab."
    );
}

fn print_list(format: Format, only: Option<&LabName>) -> anyhow::Result<()> {
    let mut labs = list::list();
    if let Some(name) = only {
        labs.retain(|lab| lab.name == *name);
        if labs.is_empty() && format == Format::Table {
            bail!(
                "there is no lab {name}: `svcnet lab up{}` creates it",
                name.option()
            );
        }
    }

    let mut out = io::stdout().lock();
    if format == Format::Json {
        serde_json::to_writer_pretty(&mut out, &labs)?;
        writeln!(out)?;
        return Ok(());
    }

    if labs.is_empty() {
        writeln!(out, "no labs: `svcnet lab up` creates one")?;
        return Ok(());
    }

    let mut rows = vec![["LAB", "MEMBER", "KIND", "ADDRESS", "NODE", "STATE", "PID"].map(str::to_string)];
    for lab in &labs {
        for member in &lab.members {
            rows.push([
                lab.name.to_string(),
                member.name.to_string(),
                kind_name(member.kind).to_string(),
                or_dash(member.address.as_ref()),
                or_dash(member.node),
                member.state.word().to_string(),
                or_dash(member.pid),
            ]);
        }
    }
    write!(out, "{}", table(&rows))?;

    for lab in labs.iter().filter(|lab| !lab.complete) {
        match lab.starting {
            Some(pid) => writeln!(out, "lab {} is starting (process {pid})", lab.name)?,
            None => writeln!(
                out,
                "lab {} is incomplete: `svcnet lab down{}` removes it",
                lab.name,
                lab.name.option()
            )?,
        }
    }
    Ok(())
}

fn kind_name(kind: list::Kind) -> &'static str {
    match kind {
        list::Kind::Server => "server",
        list::Kind::Agent => "agent",
        list::Kind::Client => "client",
        list::Kind::Router => "router",
        list::Kind::Pod => "pod",
    }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_string(), |value| value.to_string())
}

fn run_pod(lab: &LabName, args: PodRunArgs) -> anyhow::Result<()> {
    let options = PodOptions {
        name: args.pod,
        node: args.node,
        namespace: args.flags.namespace,
        labels: args.flags.label,
        ports: args.flags.container_port,
        command: args.flags.command,
        wait: !args.no_wait,
    };

    let address = pods::run(lab, &options)?;
    let address = address.map_or_else(|| "no address".to_string(), |address| address.to_string());
    let state = if options.wait { "is ready" } else { "has started" };
    println!("pod {} {state} on {}: {address}", options.name, options.node);
    Ok(())
}

fn run_node(lab: &LabName, command: NodeCommand) -> anyhow::Result<()> {
    match command {
        NodeCommand::Stop {
            node,
            signal,
            keep_pods,
        } => {
            let signal = match signal {
                StopSignal::Term => Signal::SIGTERM,
                StopSignal::Kill => Signal::SIGKILL,
            };
            let scope = if keep_pods {
                StopScope::Agent
            } else {
                StopScope::Machine
            };

            node::stop(lab, node, signal, scope)?;
            println!("{node} is stopped");
        }
        NodeCommand::Start {
            node,
            server_arg,
            agent_arg,
            no_wait,
        } => {
            let mut extra_args = agent_arg;
            if node == NodeId::SERVER {
                extra_args.extend(server_arg);
            } else if !server_arg.is_empty() {
                bail!(
                    "the server runs on {}, not on {node}: use --agent-arg",
                    NodeId::SERVER
                );
            }

            let was_started = node::start(lab, node, &extra_args, !no_wait)?;
            if !was_started {
                println!("{node} is already running");
            } else if no_wait {
                println!("{node} is started");
            } else {
                println!("{node} is ready");
            }
        }

        NodeCommand::Restart { node } => {
            node::stop(lab, node, Signal::SIGTERM, StopScope::Machine)?;
            node::start(lab, node, &[], true)?;
            println!("{node} is ready");
        }
        NodeCommand::Cut { member } => {
            node::set_cable(lab, &member, false)?;
            println!("the cable of {member} is cut");
        }
        NodeCommand::Heal { member } => {
            node::set_cable(lab, &member, true)?;
            println!("the cable of {member} is connected");
        }
    }
    Ok(())
}
