//! Runs the commands in README.md and docs/ in order, with a fresh cluster for each page.
//!
//! In a `console` block a command follows `$ ` and its output is below. In an `sh` block the output
//! is in the lines that begin with `# `. A block of another language is a whole program, and what
//! it prints follows `# prints: `. In the output, `…` stands for anything.
//!
//! An HTML comment before a block controls how this test runs it:
//!
//! - `not run: WHY`: the block is skipped.
//! - `default servers`: the block is skipped when the page is repeated on servers with other flags.
//! - `stays open`: the command is a stream, whose output is compared at the end of the page.
//! - `starts`: the command is a server, which must print its output before the next command runs.
//! - `takes a moment`: the commands are retried until their output matches.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use test_kit::{pages, root};
use test_support::nodes::{free_port, http, quorate_path};
use test_support::{skipped, temporary, until};

use super::dev::{Dev, free_ports};

const SOON: Duration = Duration::from_secs(15);
/// How long to let a stream connect if it prints nothing before its first event.
const STREAM_OPENS: Duration = Duration::from_secs(1);
/// Follows the output of each command, before its exit code.
const MARK: char = '\u{1}';
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// For each supported language: its name, the required interpreter, and the command that runs a
/// program from standard input. `{clients}` is replaced by the path of `clients/`.
const LANGUAGES: [(&str, &str, &str); 1] = [(
    "python",
    "python3",
    "env PYTHONPATH={clients}/python PYTHONDONTWRITEBYTECODE=1 python3 -u -",
)];
/// The first client port and the first peer port that the docs use.
const PRINTED_PORTS: [u16; 2] = [7401, 7501];
/// The pages whose examples register names without a lease.
const TOURS: [&str; 4] =
    ["README.md", "docs/start/tutorial.md", "docs/reference/cli.md", "docs/reference/http-api.md"];

/// Commands that belong together, and the comment before them.
struct Block {
    line: usize,
    comment: String,
    commands: Vec<DocCommand>,
}

/// A command and its documented output, which is empty if the page shows none.
struct DocCommand {
    command: String,
    output: String,
}

impl DocCommand {
    /// Returns true if the command continues in the next line.
    fn is_open(&self) -> bool {
        let is_in_loop = self.command.starts_with("while ") && !self.command.contains("done");
        self.output.is_empty()
            && (is_in_loop
                || self.command.ends_with('\\')
                || self.command.matches('\'').count() % 2 == 1)
    }
}

fn blocks(page: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut comment = "";
    let mut lines = page.lines().enumerate();
    while let Some((number, line)) = lines.next() {
        let Some(language) = line.strip_prefix("```") else {
            comment = line
                .strip_prefix("<!-- ")
                .and_then(|line| line.strip_suffix(" -->"))
                .unwrap_or_default();
            continue;
        };
        let text = lines
            .by_ref()
            .map(|(_, line)| line)
            .take_while(|line| *line != "```")
            .collect::<Vec<_>>();
        let commands = match language {
            "sh" | "console" => commands(&text, language == "console"),
            _ => program(language, &text).into_iter().collect(),
        };
        if !commands.is_empty() {
            blocks.push(Block { line: number + 1, comment: comment.to_owned(), commands });
        }
    }
    blocks
}

fn commands(lines: &[&str], is_console: bool) -> Vec<DocCommand> {
    let mut commands = Vec::<DocCommand>::new();
    for line in lines {
        let begun = if is_console {
            line.strip_prefix("$ ")
        } else {
            (!line.starts_with("# ")).then_some(*line)
        };
        match (begun, commands.last_mut()) {
            (_, Some(last)) if last.is_open() => last.command += &format!("\n{line}"),
            (Some(command), _) => {
                commands.push(DocCommand { command: command.to_owned(), output: String::new() })
            }
            (None, Some(last)) => {
                last.output += &format!("{}\n", if is_console { line } else { &line[2..] })
            }
            (None, None) => panic!("an output without a command: {line}"),
        }
    }
    commands
}

/// Returns the command that runs a program, if its language is supported and installed.
fn program(language: &str, lines: &[&str]) -> Option<DocCommand> {
    let (_, needed, run) = LANGUAGES.into_iter().find(|(known, ..)| *known == language)?;
    if lacks(needed) {
        return None;
    }
    let run = run.replace("{clients}", concat!(env!("CARGO_MANIFEST_DIR"), "/clients"));
    let printed = lines.iter().filter_map(|line| line.split_once("# prints: "));
    let output = printed.map(|(_, output)| format!("{output}\n")).collect();
    Some(DocCommand { command: format!("{run} <<'END'\n{}\nEND", lines.join("\n")), output })
}

/// A background command, which is killed when the test ends.
struct Stream {
    line: usize,
    printed: DocCommand,
    process: Child,
    output: PathBuf,
}

impl Drop for Stream {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The state that the commands of one page share.
struct Run {
    dir: tempfile::TempDir,
    /// Replaces the first of the printed ports.
    port: u16,
    /// Replace the ports of an agent, 8500 and 8600.
    agent_ports: [u16; 2],
    streams: Vec<Stream>,
    differences: String,
}

impl Run {
    fn new(port: u16) -> Self {
        let agent_ports = [free_port(), free_port()];
        Self {
            dir: temporary(),
            port,
            agent_ports,
            streams: Vec::new(),
            differences: String::new(),
        }
    }

    /// Returns the printed ports, each with the one that is used instead.
    fn ports(&self) -> impl Iterator<Item = (u16, u16)> {
        let [http, peer] = PRINTED_PORTS.map(|first| (0..9).map(move |at| first + at));
        let used = self.port;
        let of_servers = http.chain(peer).map(move |port| (port, used + port - PRINTED_PORTS[0]));
        of_servers.chain([8500, 8600].into_iter().zip(self.agent_ports))
    }

    /// Returns a shell that runs documented commands against this test's ports.
    fn shell(&self, script: &str) -> Command {
        let script = self.ports().fold(script.to_owned(), |script, (printed, used)| {
            script.replace(&format!(":{printed}"), &format!(":{used}"))
        });
        let programs = Path::new(quorate_path()).parent().unwrap().display();
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &format!("exec 2>&1\n{script}")])
            .current_dir(self.dir.path())
            .env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()))
            .env("QUORATE_DEV_PORT", self.port.to_string())
            .env("QUORATE_RESTORE_WAIT", "1ms")
            .env_remove("QUORATE_ENDPOINTS")
            .env("QUORATE_CONSUL", format!("127.0.0.1:{}", self.agent_ports[0]))
            .env("QUORATE_DNS", format!("127.0.0.1:{}", self.agent_ports[1]))
            .env("QUORATE_HTTP", format!("127.0.0.1:{}", self.port))
            .env(
                "QUORATE_PEER",
                format!("127.0.0.1:{}", self.port + PRINTED_PORTS[1] - PRINTED_PORTS[0]),
            )
            .stdin(Stdio::null());
        shell
    }

    /// Returns where the output differs from the page.
    fn difference(
        &self,
        line: usize,
        printed: &DocCommand,
        output: &str,
        code: &str,
    ) -> Option<String> {
        let output = self.ports().fold(output.to_owned(), |output, (printed, used)| {
            let hosts = ["127.0.0.1", "localhost"].into_iter();
            hosts.fold(output, |output, host| {
                output.replace(&format!("{host}:{used}"), &format!("{host}:{printed}"))
            })
        });
        // Where the page shows no output, the command has to succeed.
        let is_right = if printed.output.is_empty() {
            code == "0"
        } else {
            is_as_printed(&printed.output, &output)
        };
        let DocCommand { command, output: wanted } = printed;
        (!is_right).then(|| {
            format!(
                "\nline {line}: {command}\nprinted:\n{wanted}in fact, with code {code}:\n{output}"
            )
        })
    }

    /// Runs the commands of a block in one shell. Returns where they differ from the page.
    fn play(&self, block: &Block) -> String {
        let mark = "code=$?; printf '\\001%s\\n' $code; (exit $code)";
        let script = block
            .commands
            .iter()
            .map(|printed| format!("{}\n{mark}\n", printed.command))
            .collect::<String>();
        let output = String::from_utf8(self.shell(&script).output().unwrap().stdout).unwrap();
        let mut rest = output.as_str();
        let commands = block.commands.iter().map(|printed| {
            let (output, next) = rest.split_once(MARK).unwrap_or((rest, "none"));
            let (code, next) = next.split_once('\n').unwrap_or((next, ""));
            rest = next;
            self.difference(block.line, printed, output, code)
        });
        commands.flatten().collect()
    }

    fn block(&mut self, mut block: Block) {
        match block.comment.as_str() {
            "starts" => {
                let server = self.open(block.line, block.commands.remove(0));
                self.differences += &self.wait_for(&server);
                self.streams.push(server);
            }
            "stays open" => {
                let stream = self.open(block.line, block.commands.remove(0));
                let begun = Instant::now();
                while begun.elapsed() < STREAM_OPENS
                    && fs::metadata(&stream.output).unwrap().len() == 0
                {
                    sleep(POLL_PERIOD);
                }
                self.streams.push(stream);
            }
            comment => {
                let begun = Instant::now();
                let mut differences = self.play(&block);
                while !differences.is_empty()
                    && comment == "takes a moment"
                    && begun.elapsed() < SOON
                {
                    sleep(POLL_PERIOD);
                    differences = self.play(&block);
                }
                self.differences += &differences;
            }
        }
    }

    fn open(&self, line: usize, printed: DocCommand) -> Stream {
        let output = self.dir.path().join(format!("stream-{line}"));
        let mut shell = self.shell(&format!("exec {}", printed.command));
        let process = shell.stdout(File::create(&output).unwrap()).spawn().unwrap();
        Stream { line, printed, process, output }
    }

    /// Waits until a stream has printed what the page shows. Returns the difference if it does not.
    fn wait_for(&self, stream: &Stream) -> String {
        let begun = Instant::now();
        loop {
            let output = fs::read_to_string(&stream.output).unwrap();
            // Log lines and standard output interleave unpredictably, and more output may follow.
            let is_shown =
                |line: &&str| !line.contains(" INFO ") || stream.printed.output.contains(" INFO ");
            let output = output
                .split_inclusive('\n')
                // The pages show the output of a release build.
                .filter(|line| !line.contains(" WARN quorate::debug_build: "))
                // They also show a machine that has the address of the example.
                .filter(|line| !line.contains(": this machine does not have the address 10.0.0."))
                .filter(is_shown)
                .take(stream.printed.output.lines().count())
                .collect::<String>();
            match self.difference(stream.line, &stream.printed, &output, "none") {
                Some(difference) if begun.elapsed() > SOON => return difference,
                Some(_) => sleep(POLL_PERIOD),
                None => return String::new(),
            }
        }
    }

    /// Runs a page. It must have at least `least` commands, so that none is skipped by mistake.
    #[track_caller]
    fn page(mut self, page: &str, least: usize, server_flags: &[&str]) -> Self {
        let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).unwrap();
        let mut count = 0;
        for block in blocks(&text) {
            let needs_other_servers =
                block.comment == "default servers" && !server_flags.is_empty();
            if !block.comment.starts_with("not run: ") && !needs_other_servers {
                count += block.commands.len();
                self.block(block);
            }
        }
        self.differences +=
            &self.streams.iter().map(|stream| self.wait_for(stream)).collect::<String>();
        assert!(self.differences.is_empty(), "{page}:\n{}", self.differences);
        assert!(count >= least, "only {count} commands of {page} were run");
        self
    }

    /// Stops the page's servers, and repeats its commands that write a backup or an access token.
    /// Each has to fail, and to leave all files as they are, with its own file private.
    #[track_caller]
    fn assert_files_survive_an_outage(mut self, page: &str) {
        self.streams.clear();
        let files = || {
            let paths = fs::read_dir(self.dir.path()).unwrap().map(|file| file.unwrap().path());
            BTreeMap::from_iter(paths.map(|path| (path.clone(), fs::read(path).ok())))
        };
        let before = files();

        let text = fs::read_to_string(root().join(page)).unwrap();
        let mut count = 0;
        for DocCommand { command, .. } in blocks(&text).into_iter().flat_map(|it| it.commands) {
            let output = command.split_once("--output ").map(|(_, rest)| rest);
            let backup = command.strip_prefix("quorate backup ").filter(|it| !it.starts_with('-'));
            let Some(file) = output.or(backup).and_then(|rest| rest.split(' ').next()) else {
                continue;
            };
            count += 1;

            let endpoint = format!("127.0.0.1:{}", self.port);
            let done = self.shell(&command).env("QUORATE_ENDPOINTS", endpoint).output().unwrap();
            assert!(!done.status.success(), "{command}");
            assert!(files() == before, "{command} has changed a file");
            assert_eq!(
                fs::metadata(self.dir.path().join(file)).unwrap().mode() & 0o77,
                0,
                "{file}"
            );
        }
        assert!(count > 0, "{page} writes no such file");
    }
}

fn is_as_printed(printed: &str, real: &str) -> bool {
    printed.lines().count() == real.lines().count()
        && printed
            .lines()
            .zip(real.lines())
            .all(|(printed, real)| fits(&plain(printed), &plain(real)))
}

/// Normalises the parts of a line that vary between runs: timestamps, column widths, and what a
/// retried command adds.
fn plain(line: &str) -> String {
    let line = line.split_once("; metadata is ").map_or(line, |(entry, _)| entry);
    let line = line.replace(" already", "").split_whitespace().collect::<Vec<_>>().join(" ");
    let words = line.split_inclusive([' ', '"']);
    let is_time = |word: &str| word.trim_end_matches([' ', '"']).parse::<jiff::Timestamp>().is_ok();
    words.map(|word| if is_time(word) { "TIME " } else { word }).collect()
}

/// Returns true if the text is as printed, where `…` stands for anything.
fn fits(printed: &str, text: &str) -> bool {
    let Some((before, after)) = printed.split_once('…') else { return printed == text };
    let Some(rest) = text.strip_prefix(before) else { return false };
    rest.char_indices().map(|(at, _)| at).chain([rest.len()]).any(|at| fits(after, &rest[at..]))
}

/// Returns true, and reports the test as skipped, if a program is not installed.
pub fn lacks(program: &str) -> bool {
    let is_missing = Command::new(program).arg("--help").output().is_err();
    if is_missing {
        skipped(&format!("{program} is not installed"));
    }
    is_missing
}

#[track_caller]
fn on_fresh_cluster(page: &str, least: usize) {
    on_cluster_with(&[], page, least);
}

#[track_caller]
fn on_cluster_with(flags: &[&str], page: &str, least: usize) {
    if !lacks("curl") && !lacks("jq") {
        let dir = temporary();
        let cluster = Dev::start(&dir, free_ports(), flags);
        cluster.says("Ctrl-C stops the cluster");
        Run::new(cluster.port).page(page, least, flags);
        if TOURS.contains(&page) {
            assert_blocks_no_other_page(page, cluster.port);
        }
    }
}

/// Checks that no other page's examples use a name that this page has left without a lease.
/// `quorate dev` keeps such a name across restarts, so an election for it would wait forever.
fn assert_blocks_no_other_page(page: &str, port: u16) {
    let mut left = Vec::new();
    until(&format!("{page} has left a name behind, as a page in TOURS does"), || {
        for path in ["/v1/cp/names?consistency=stale", "/v1/ap/names"] {
            // No page stops or isolates the third server.
            let list = http(port + 2, "GET", path, "").unwrap().json();
            let names = list["names"].as_array().unwrap();
            let permanent = names.iter().filter(|entry| entry["lease"].is_null());
            left.extend(permanent.map(|entry| entry["name"].as_str().unwrap().to_owned()));
        }
        !left.is_empty()
    });

    let pages = pages("docs").into_iter().chain([root().join("README.md")]);
    for other in pages.filter(|other| !other.ends_with(page)) {
        let text = fs::read_to_string(&other).unwrap();
        let code = text.split("```").skip(1).step_by(2).collect::<String>();
        let mut words = code.split(|c: char| !c.is_alphanumeric() && c != '-');
        let shared = words.find(|word| left.iter().any(|name| name == word));
        assert_eq!(shared, None, "{page} leaves a name behind that {} uses", other.display());
    }
}

#[test]
fn the_readme_works_as_printed() {
    on_fresh_cluster("README.md", 3);
    on_cluster_with(&["--mode", "ap"], "README.md", 2);
}

#[test]
fn the_tutorial_works_as_printed() {
    on_fresh_cluster("docs/start/tutorial.md", 11);
}

/// The commands take minutes and need root, so this test passes a non-empty `--out`, which fails
/// the last check before the run. `tests/system/referee/other_systems.rs` and `teaching.rs` run the
/// systems.
#[test]
fn the_commands_for_the_claims_of_the_talk_name_flags_and_systems_that_exist() {
    let used = temporary();
    fs::write(used.path().join("file"), "").unwrap();
    let is_accepted = |command: &str| {
        let args = command.split_once(" compare ").unwrap().1.replace("netns", "loopback");
        let mut compare = Command::new(quorate_path());
        let done = compare
            .arg("compare")
            .args(args.split(' '))
            .arg("--out")
            .arg(used.path())
            .output()
            .unwrap();
        String::from_utf8_lossy(&done.stderr).contains("already exists and is not empty")
    };
    let page = fs::read_to_string(root().join("docs/start/talk.md")).unwrap();
    let commands = page.lines().filter(|line| line.contains(" compare --")).collect::<Vec<_>>();
    assert_eq!(commands.len(), 5, "{commands:?}");
    for command in commands {
        assert!(is_accepted(command), "{command}");
        assert_eq!(command.starts_with("sudo "), command.contains("--net netns"), "{command}");
    }
    assert!(
        !is_accepted("quorate compare --systems 2pc,4pc")
            && !is_accepted("quorate compare --system 2pc")
    );
}

#[test]
fn the_page_of_the_http_api_works_as_printed() {
    on_fresh_cluster("docs/reference/http-api.md", 15);
}

#[test]
fn the_page_on_registering_services_works_as_printed() {
    on_fresh_cluster("docs/guides/registration.md", 6);
}

#[test]
fn the_page_of_the_command_line_works_as_printed() {
    on_fresh_cluster("docs/reference/cli.md", 18);
}

#[test]
fn the_page_on_changing_servers_works_as_printed() {
    on_fresh_cluster("docs/operations/servers.md", 7);
}

#[test]
fn the_page_on_backups_works_as_printed() {
    let page = "docs/operations/backups.md";
    let dir = temporary();
    let cluster = Dev::start(&dir, free_ports(), &[]);
    cluster.says("Ctrl-C stops the cluster");
    let run = Run::new(cluster.port).page(page, 3, &[]);
    let port = cluster.port;
    drop(cluster);
    until("the servers have stopped", || http(port, "GET", "/livez", "").is_err());
    run.assert_files_survive_an_outage(page);
}

#[test]
fn the_page_of_security_works_as_printed() {
    if !lacks("curl") && !lacks("openssl") {
        let page = "docs/operations/security.md";
        Run::new(free_ports()).page(page, 11, &[]).assert_files_survive_an_outage(page);
    }
}

#[test]
fn the_page_of_the_python_client_works_as_printed() {
    on_fresh_cluster("docs/clients/python.md", 3);
}

#[test]
fn the_recipes_work_as_printed() {
    on_fresh_cluster("docs/guides/recipes.md", 13);
}

#[test]
fn the_quick_commands_of_the_referee_work_as_printed() {
    let run = Run::new(free_ports());
    // The page checks histories of the repository.
    symlink(concat!(env!("CARGO_MANIFEST_DIR"), "/tests"), run.dir.path().join("tests")).unwrap();
    run.page("docs/reference/referee.md", 4, &[]);
}

#[test]
fn output_that_differs_from_the_page_is_detected() {
    let differences = |output: &str| {
        let page = format!("```sh\necho 'one\ntwo'\n# {output}\n# two\n```\n");
        Run::new(free_ports()).play(&blocks(&page)[0])
    };
    assert_eq!(differences("o…e"), "");
    assert!(differences("one more").contains("echo 'one\ntwo'\nprinted:\none more\n"));
    if !lacks("python3") {
        let page = "```python\nprint('one')  # prints: two\n```\n";
        assert!(
            Run::new(free_ports())
                .play(&blocks(page)[0])
                .contains("printed:\ntwo\nin fact, with code 0:\none\n")
        );
    }
    let failing = &blocks("text\n\n```console\n$ false\n```\n")[0];
    assert!(Run::new(free_ports()).play(failing).contains("with code 1"));
}
