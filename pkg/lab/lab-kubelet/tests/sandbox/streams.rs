//! `exec` and `attach`.

use svcnet_lab_kubelet::container::{Container, Io, Session, TerminalSize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::harness::Test;
use crate::{exited, on_node};

pub(crate) const TESTS: &[Test] = &[
    (
        "exec_has_three_streams_and_an_exit_code",
        exec_has_three_streams_and_an_exit_code,
    ),
    ("exec_with_a_terminal", exec_with_a_terminal),
    (
        "a_program_hangs_up_with_its_client",
        a_program_hangs_up_with_its_client,
    ),
    (
        "attach_connects_to_the_first_process",
        attach_connects_to_the_first_process,
    ),
    ("attach_to_a_terminal", attach_to_a_terminal),
];

const ALL_STREAMS: Io = Io {
    stdin: true,
    stdout: true,
    stderr: true,
    terminal: false,
};
const TERMINAL: Io = Io {
    stdin: true,
    stdout: true,
    stderr: false,
    terminal: true,
};

async fn exec(container: &dyn Container, script: &str, io: Io) -> Session {
    container
        .exec(&["sh", "-c", script].map(str::to_string), io)
        .await
        .unwrap()
}

async fn write(session: &mut Session, text: &str) {
    session
        .stdin
        .as_mut()
        .unwrap()
        .write_all(text.as_bytes())
        .await
        .unwrap();
}

/// Reads until the text appears.
async fn expect(session: &mut Session, text: &str) {
    let mut read = Vec::new();
    while !String::from_utf8_lossy(&read).contains(text) {
        let count = session
            .stdout
            .as_mut()
            .unwrap()
            .read_buf(&mut read)
            .await
            .unwrap();
        assert!(count > 0, "no {text:?} in {:?}", String::from_utf8_lossy(&read));
    }
}

async fn read_to_end(stream: &mut (impl tokio::io::AsyncRead + Unpin)) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

fn exec_has_three_streams_and_an_exit_code() {
    on_node(async |node| {
        let container = node.start(&node.spec(&["sleep", "300"])).await;
        let mut session = exec(
            &*container,
            "wc -c; echo $HOSTNAME; echo problem >&2; exit 7",
            ALL_STREAMS,
        )
        .await;

        write(&mut session, "12345").await;
        session.stdin.as_mut().unwrap().shutdown().await.unwrap();
        assert_eq!(read_to_end(session.stdout.as_mut().unwrap()).await, "5\nweb-1\n");
        assert_eq!(read_to_end(session.stderr.as_mut().unwrap()).await, "problem\n");
        assert_eq!(session.exit.await, exited(7));

        let error = container
            .exec(&["nothing".to_string()], ALL_STREAMS)
            .await
            .err()
            .unwrap();
        assert_eq!(
            error.to_string(),
            r#"exec: "nothing": executable file not found in $PATH"#
        );

        container.signal(nix::sys::signal::Signal::SIGKILL).await.unwrap();
        container.wait().await;
        let error = container
            .exec(&["true".to_string()], ALL_STREAMS)
            .await
            .err()
            .unwrap();
        assert_eq!(error.to_string(), "the container has exited");
    });
}

fn exec_with_a_terminal() {
    on_node(async |node| {
        let container = node.start(&node.spec(&["sleep", "300"])).await;
        let mut session = exec(
            &*container,
            "tty; echo $TERM; read x; stty size; sleep 300",
            TERMINAL,
        )
        .await;
        expect(&mut session, "/dev/pts/0\r\nxterm\r\n").await;

        let size = TerminalSize {
            width: 132,
            height: 50,
        };
        session.resize.as_ref().unwrap().send(size).await.unwrap();
        // A second size is taken when the first has been set.
        for _ in 0..2 {
            session.resize.as_ref().unwrap().send(size).await.unwrap();
        }

        write(&mut session, "\n").await;
        expect(&mut session, "50 132").await;

        // A shell that gets the signal just before it starts `sleep` waits for that to end.
        let exit = loop {
            write(&mut session, "\x03").await;
            let wait = tokio::time::timeout(std::time::Duration::from_secs(5), &mut session.exit);
            if let Ok(exit) = wait.await {
                break exit;
            }
        };
        assert_eq!(exit, exited(130));
        assert!(read_to_end(session.stdout.as_mut().unwrap()).await.contains("^C"));
    });
}

fn a_program_hangs_up_with_its_client() {
    on_node(async |node| {
        let container = node
            .start(&node.shell("while [ ! -e /tmp/gone ]; do sleep 0.02; done"))
            .await;
        let script = "trap 'echo >/tmp/gone; exit' HUP; echo up; while :; do sleep 0.02; done";
        let mut session = exec(&*container, script, ALL_STREAMS).await;
        expect(&mut session, "up").await;

        drop(session);
        assert_eq!(container.wait().await, exited(0));
    });
}

fn attach_connects_to_the_first_process() {
    on_node(async |node| {
        let mut spec = node.shell("cat; echo end >&2");
        spec.stdin = true;
        spec.stdin_once = true;
        let container = node.start(&spec).await;

        let mut session = container.attach(ALL_STREAMS).await.unwrap();
        write(&mut session, "one\n").await;
        expect(&mut session, "one\n").await;

        session.stdin.as_mut().unwrap().shutdown().await.unwrap();
        assert_eq!(read_to_end(session.stderr.as_mut().unwrap()).await, "end\n");
        assert_eq!(session.exit.await, exited(0));
    });
}

fn attach_to_a_terminal() {
    on_node(async |node| {
        let mut spec = node.spec(&["sh"]);
        spec.stdin = true;
        spec.terminal = true;
        let container = node.start(&spec).await;

        // A client that disconnects leaves the shell running.
        for _ in 0..2 {
            let mut session = container.attach(TERMINAL).await.unwrap();
            write(&mut session, "echo $((40 + 2))\n").await;
            expect(&mut session, "42\r\n").await;
        }

        let mut session = container.attach(TERMINAL).await.unwrap();
        write(&mut session, "exit 6\n").await;
        assert_eq!(session.exit.await, exited(6));
    });
}
