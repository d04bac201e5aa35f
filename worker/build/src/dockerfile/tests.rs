//! Tests with examples of the Dockerfile reference, and of BuildKit's behaviour where the reference is incomplete.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::words::{expand, expand_words};
use super::*;

fn lookup(name: &str) -> Option<String> {
    let values =
        [("PWD", "/home"), ("SHELL", "bash"), ("EMPTY", ""), ("PATHS", "a b"), ("FILE", "x.tar.gz"), ("1", "one")];
    values.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
}

#[test]
fn words_are_expanded() {
    let table: &[(&str, Option<&str>)] = &[
        ("hello", Some("hello")),
        ("he'll'o", Some("hello")),
        ("he'llo", None),
        ("he\"llo", None),
        ("he'll\\'", Some("hell\\")),
        ("he\\'llo", Some("he'llo")),
        ("abc\\tdef", Some("abctdef")),
        ("'abc\\tdef'", Some("abc\\tdef")),
        ("\"abc\\tdef\"", Some("abc\\tdef")),
        ("\"a\\\"b\"", Some("a\"b")),
        ("\"a\\$b\"", Some("a$b")),
        ("\"a\\\\b\"", Some("a\\b")),
        ("a\\", Some("a")),
        ("$PWD", Some("/home")),
        ("a${PWD}b", Some("a/homeb")),
        ("'$PWD'", Some("$PWD")),
        ("\"$PWD\"", Some("/home")),
        ("\\$PWD", Some("$PWD")),
        ("$NONE", Some("")),
        ("${NONE}x", Some("x")),
        ("$", Some("$")),
        ("a$", Some("a$")),
        ("$.x", Some("$.x")),
        ("$1", Some("one")),
        ("$12", Some("")),
        ("${", None),
        ("${}", None),
        ("${:}", None),
        ("${PWD", None),
        ("${PWD:-x}", Some("/home")),
        ("${NONE:-x}", Some("x")),
        ("${EMPTY:-x}", Some("x")),
        ("${EMPTY-x}", Some("")),
        ("${NONE-x}", Some("x")),
        ("${PWD:+x}", Some("x")),
        ("${EMPTY:+x}", Some("")),
        ("${EMPTY+x}", Some("x")),
        ("${NONE+x}", Some("")),
        ("${NONE:-${PWD}}", Some("/home")),
        ("${NONE:-${NO:-${PWD}}}", Some("/home")),
        ("${NONE:-\"a b\"}", Some("a b")),
        ("${NONE:?}", None),
        ("${EMPTY:?gone}", None),
        ("${EMPTY?}", Some("")),
        ("${PWD:?}", Some("/home")),
        ("${PWD:x}", None),
        ("${PWD^}", None),
        ("${FILE#*.}", Some("tar.gz")),
        ("${FILE##*.}", Some("gz")),
        ("${FILE%.*}", Some("x.tar")),
        ("${FILE%%.*}", Some("x")),
        ("${FILE#y}", Some("x.tar.gz")),
        ("${FILE/tar/zip}", Some("x.zip.gz")),
        ("${FILE/./_}", Some("x_tar.gz")),
        ("${FILE//./_}", Some("x_tar_gz")),
        ("${FILE/t?r/-}", Some("x.-.gz")),
        ("${PWD/\\//x}", Some("xhome")),
        ("${FILE/x}", None),
        ("한글$PWD", Some("한글/home")),
    ];
    for (text, expected) in table {
        let found = expand(text, '\\', &lookup);
        assert_eq!(found.clone().ok().as_deref(), *expected, "{text}: {found:?}");
    }
    assert_eq!(expand("a`$b\\c", '`', &lookup).unwrap(), "a$b\\c");
}

#[test]
fn words_are_split_after_their_expansion() {
    for (text, expected) in [
        ("a b", vec!["a", "b"]),
        ("  a   b ", vec!["a", "b"]),
        ("$PATHS c", vec!["a", "b", "c"]),
        ("\"$PATHS\" c", vec!["a b", "c"]),
        ("'a b'c", vec!["a bc"]),
        ("a\\ b", vec!["a b"]),
        ("\"\"", vec![]),
        ("$NONE", vec![]),
    ] {
        assert_eq!(expand_words(text, '\\', &lookup).unwrap(), expected, "{text}");
    }
}

/// A short description of an instruction.
fn shown(instruction: &Instruction) -> String {
    let pairs = |pairs: &Pairs| pairs.iter().map(|(name, value)| format!("<{name}={value}>")).collect::<String>();
    let command = |command: &CommandLine| match command {
        CommandLine::Exec(args) => format!("exec{args:?}"),
        CommandLine::Shell(line) => format!("shell({line})"),
    };
    match instruction {
        Instruction::Env(values) | Instruction::Label(values) => pairs(values),
        Instruction::Cmd(line) | Instruction::Entrypoint(line) => command(line),
        Instruction::Run(run) => {
            let script = run.script.as_ref().map(|(name, text)| format!("{name}:{text}")).unwrap_or_default();
            let mounts: String = run
                .mounts
                .iter()
                .map(|mount| format!("{:?}@{}", mount.kind, mount.target.as_deref().unwrap_or("-")))
                .collect();
            let network = if run.network == RunNetwork::Default { String::new() } else { format!("{:?}", run.network) };
            let line = if run.script.is_some() { String::new() } else { command(&run.command) };
            format!("{mounts}{network}{line}{script}")
        }
        Instruction::Copy(copy) | Instruction::Add(copy) => {
            let inline: String = copy
                .inline
                .iter()
                .map(|heredoc| {
                    format!("<<{}{}:{}", heredoc.name, if heredoc.expand { "" } else { "'" }, heredoc.text())
                })
                .collect();
            let text = |name: &str, value: &Option<String>| {
                value.as_ref().map(|value| format!("{name}={value} ")).unwrap_or_default()
            };
            let flags = [
                text("from", &copy.from),
                text("chown", &copy.chown),
                text("chmod", &copy.chmod),
                text("sum", &copy.checksum),
            ];
            let truths = [("link ", copy.link), ("parents ", copy.parents), ("git ", copy.keep_git_dir)];
            let truths: String = truths.iter().filter(|(_, set)| *set).map(|(name, _)| *name).collect();
            let exclude: String = copy.exclude.iter().map(|pattern| format!("-{pattern} ")).collect();
            format!("{}{truths}{exclude}{:?}{inline}->{}", flags.concat(), copy.sources, copy.destination)
        }
        Instruction::Arg(args) => args
            .iter()
            .map(|arg| {
                format!(
                    "<{}{}>",
                    arg.name,
                    arg.default.as_ref().map(|default_value| format!("={default_value}")).unwrap_or_default()
                )
            })
            .collect(),
        Instruction::Expose(list) | Instruction::Volume(list) | Instruction::Shell(list) => format!("{list:?}"),
        Instruction::Healthcheck(check) => {
            format!(
                "{:?} {} {} {} {} {}",
                check.test, check.interval, check.timeout, check.start_period, check.start_interval, check.retries
            )
        }
        Instruction::Maintainer(text)
        | Instruction::Onbuild(text)
        | Instruction::StopSignal(text)
        | Instruction::User(text)
        | Instruction::Workdir(text) => text.clone(),
    }
}

#[test]
fn instructions_are_parsed() {
    for (text, expected) in [
        ("CMD ls -l", "shell(ls -l)"),
        ("cmd [\"ls\", \"-l\"]", "exec[\"ls\", \"-l\"]"),
        ("CMD [ \"a\" ]  ", "exec[\"a\"]"),
        ("CMD []", "exec[]"),
        ("CMD ['a']", "shell(['a'])"),
        ("CMD [\"a\"", "shell([\"a\")"),
        ("CMD", "shell()"),
        ("ENTRYPOINT [\"\\u0041\"]", "exec[\"A\"]"),
        ("ENV a=b", "<a=b>"),
        ("ENV a=b c=d", "<a=b><c=d>"),
        ("ENV a=\"b c\" d='e f' g=h\\ i", "<a=\"b c\"><d='e f'><g=h\\ i>"),
        ("ENV a b c", "<a=b c>"),
        ("ENV a   b=c", "<a=b=c>"),
        ("ENV a=", "<a=>"),
        ("LABEL a.b=c \"d e\"=f", "<a.b=c><\"d e\"=f>"),
        ("LABEL a b", "<a=b>"),
        ("ARG a", "<a>"),
        ("ARG a=b c d=\"e f\"", "<a=b><c><d=\"e f\">"),
        ("EXPOSE 80 443/tcp $PORT", "[\"80\", \"443/tcp\", \"$PORT\"]"),
        ("VOLUME /a /b", "[\"/a\", \"/b\"]"),
        ("VOLUME [\"/a b\"]", "[\"/a b\"]"),
        ("USER app:web", "app:web"),
        ("WORKDIR /a b", "/a b"),
        ("STOPSIGNAL SIGUSR1", "SIGUSR1"),
        ("SHELL [\"/bin/bash\", \"-c\"]", "[\"/bin/bash\", \"-c\"]"),
        ("MAINTAINER Me <me@example.org>", "Me <me@example.org>"),
        ("ONBUILD RUN a  b", "RUN a  b"),
        ("onbuild copy --from=x a b", "copy --from=x a b"),
        ("HEALTHCHECK NONE", "[\"NONE\"] 0 0 0 0 0"),
        ("HEALTHCHECK CMD curl x", "[\"CMD-SHELL\", \"curl x\"] 0 0 0 0 0"),
        ("HEALTHCHECK cmd [\"curl\", \"x\"]", "[\"CMD\", \"curl\", \"x\"] 0 0 0 0 0"),
        (
            "HEALTHCHECK --interval=1m30s --timeout=1.5s --start-period=0 --start-interval=5ms --retries=3 CMD x",
            "[\"CMD-SHELL\", \"x\"] 90000000000 1500000000 0 5000000 3",
        ),
        ("COPY a b", "[\"a\"]->b"),
        ("COPY a b c/", "[\"a\", \"b\"]->c/"),
        ("COPY [\"a b\", \"c\"]", "[\"a b\"]->c"),
        ("COPY --from=0 --chown=1:2 --chmod=755 a b", "from=0 chown=1:2 chmod=755 [\"a\"]->b"),
        ("COPY --link --parents a b", "link parents [\"a\"]->b"),
        ("COPY --link=false --exclude=*.md --exclude=x a b", "-*.md -x [\"a\"]->b"),
        ("COPY --chown=\"a b\" a b", "chown=a b [\"a\"]->b"),
        ("COPY -- a b", "[\"a\"]->b"),
        ("ADD --checksum=sha256:0 --keep-git-dir=true https://x/y /", "sum=sha256:0 git [\"https://x/y\"]->/"),
        ("COPY <<EOF /x\na\nb\nEOF", "[]<<EOF:a\nb\n->/x"),
        ("COPY <<\"EOF\" /x\n$a\nEOF", "[]<<EOF':$a\n->/x"),
        ("COPY <<-EOF /x\n\ta\n\tEOF", "[]<<EOF:a\n->/x"),
        ("COPY <<a <<b c /x/\n1\na\n2\nb", "[\"c\"]<<a:1\n<<b:2\n->/x/"),
        ("RUN a && b", "shell(a && b)"),
        ("RUN [\"a\", \"$B\"]", "exec[\"a\", \"$B\"]"),
        ("RUN a \\\n b", "shell(a  b)"),
        ("RUN a \\\n# comment\n  # another\n\n b", "shell(a  b)"),
        ("RUN a \\  \nb", "shell(a b)"),
        ("RUN a \\\\\n", "shell(a \\\\)"),
        ("RUN echo '# no comment'", "shell(echo '# no comment')"),
        ("RUN <<EOF\na\nb\nEOF", "shell(a\nb\n)"),
        ("RUN <<-EOF\n\ta\nEOF", "shell(a\n)"),
        ("RUN <<EOF\n#!/bin/x\na\nEOF", "EOF:#!/bin/x\na\n"),
        ("RUN cat <<EOF > /x\na\nEOF", "shell(cat <<EOF > /x\na\nEOF)"),
        ("RUN cat 3<<A <<B\n1\nA\n2\nB", "shell(cat 3<<A <<B\n1\nA\n2\nB)"),
        ("RUN echo $((1<<2))", "shell(echo $((1<<2)))"),
        ("RUN --network=none x", "Noneshell(x)"),
        ("RUN --mount=type=cache,target=/c --mount=target=/b x", "Cache@/cBind@/bshell(x)"),
        ("RUN --mount=type=secret,id=s x", "Secret@-shell(x)"),
        ("RUN --mount=type=ssh x", "Ssh@-shell(x)"),
        ("RUN --mount=type=tmpfs,target=/t,size=64m x", "Tmpfs@/tshell(x)"),
        ("RUN --security=sandbox x", "shell(x)"),
    ] {
        let file = Dockerfile::parse(&format!("FROM x\n{text}\n"));
        let found =
            file.map(|file| file.stages[0].steps.iter().map(|step| shown(&step.instruction)).collect::<Vec<_>>());
        assert_eq!(found, Ok(vec![expected.to_owned()]), "{text}");
    }
}

#[test]
fn errors_have_the_reason_and_the_line() {
    for (text, line, why) in [
        ("", 1, "file with no instructions"),
        ("# only\n\n", 1, "file with no instructions"),
        ("ARG a", 1, "dockerfile contains no stages to build"),
        ("RUN x", 1, "no build stage in current context"),
        ("FROM", 1, "FROM requires either one or three arguments"),
        ("FROM a b", 1, "FROM requires either one or three arguments"),
        ("FROM a IS b", 1, "FROM requires either one or three arguments"),
        ("FROM a AS 1b", 1, "invalid name for build stage"),
        ("FROM a AS b/c", 1, "invalid name for build stage"),
        ("FROM a\nFOO b", 2, "unknown instruction: FOO"),
        ("FROM a\n\n# x\nCOPY a", 4, "COPY requires at least two arguments"),
        ("FROM a\nCOPY --nope a b", 2, "unknown flag: --nope"),
        ("FROM a\nCOPY --from=a --from=b a b", 2, "duplicate flag specified: from"),
        ("FROM a\nCOPY --from a b", 2, "missing a value on flag: from"),
        ("FROM a\nCOPY --link=x a b", 2, "expecting boolean value for flag link, not: x"),
        ("FROM a\nCOPY a <<EOF\nEOF", 2, "cannot accept a heredoc as a destination"),
        ("FROM a\nRUN <<EOF\nx", 2, "unterminated heredoc"),
        ("FROM a\nRUN --mount=type=x,target=/a b", 2, "unsupported mount type"),
        ("FROM a\nRUN --mount=type=cache b", 2, "a mount needs a target"),
        ("FROM a\nRUN --mount=target=/a,foo=1 b", 2, "unexpected key 'foo'"),
        ("FROM a\nRUN --network=x b", 2, "invalid network mode"),
        ("FROM a\nCMD [1]", 2, "arrays must be comprised of strings only"),
        ("FROM a\nENV a", 2, "ENV must have two arguments"),
        ("FROM a\nENV a=b c", 2, "can't find = in \"c\""),
        ("FROM a\nENV =b", 2, "ENV names can not be blank"),
        ("FROM a\nENV", 2, "ENV requires at least one argument"),
        ("FROM a\nLABEL", 2, "LABEL requires at least one argument"),
        ("FROM a\nARG", 2, "ARG requires at least one argument"),
        ("FROM a\nSHELL x", 2, "SHELL requires the arguments to be in JSON form"),
        ("FROM a\nUSER", 2, "USER requires exactly one argument"),
        ("FROM a\nVOLUME [\"\"]", 2, "VOLUME specified can not be an empty string"),
        ("FROM a\nONBUILD ONBUILD RUN x", 2, "Chaining ONBUILD"),
        ("FROM a\nONBUILD FROM x", 2, "FROM isn't allowed as an ONBUILD trigger"),
        ("FROM a\nHEALTHCHECK", 2, "HEALTHCHECK requires at least one argument"),
        ("FROM a\nHEALTHCHECK NONE x", 2, "HEALTHCHECK NONE takes no arguments"),
        ("FROM a\nHEALTHCHECK curl", 2, "Unknown type"),
        ("FROM a\nHEALTHCHECK --interval=1us CMD x", 2, "can't be less than 1ms"),
        ("FROM a\nHEALTHCHECK --retries=-1 CMD x", 2, "--retries=-1"),
        ("# escape=x\nFROM a", 1, "invalid escape token"),
        ("# escape=`\n# escape=`\nFROM a", 2, "only one escape parser directive can be used"),
    ] {
        let error = Dockerfile::parse(text).unwrap_err();
        assert!(error.why.to_string().contains(why), "{text:?}: {error}");
        assert_eq!(error.line, line, "{text:?}: {error}");
    }
}

#[test]
fn directives_are_parsed_at_the_start_of_the_file_only() {
    let file = Dockerfile::parse("\u{feff}# syntax=docker/dockerfile:1\n# escape = `\nFROM a\nCOPY a `\n b\nRUN c:\\x")
        .unwrap();
    assert_eq!(file.escape, '`');
    assert_eq!(shown(&file.stages[0].steps[0].instruction), "[\"a\"]->b");
    assert_eq!(shown(&file.stages[0].steps[1].instruction), "shell(c:\\x)");
    for text in ["# a comment\n# escape=`\nFROM a", "\n# escape=`\nFROM a", "# unknown=x\n# escape=`\nFROM a"] {
        assert_eq!(Dockerfile::parse(text).unwrap().escape, '\\', "{text:?}");
    }
}

#[test]
fn stages_have_names_and_platforms() {
    let file = Dockerfile::parse("ARG V=1\nFROM --platform=$P a:$V as Build\nRUN x\nFROM build").unwrap();
    assert_eq!(file.args, [Arg { name: "V".to_owned(), default: Some("1".to_owned()) }]);
    let stage = &file.stages[0];
    assert_eq!(
        (stage.name.as_deref(), stage.base.as_str(), stage.platform.as_deref()),
        (Some("build"), "a:$V", Some("$P"))
    );
    assert_eq!((file.stages.len(), file.stages[1].name.clone()), (2, None));
}

#[test]
fn variables_are_expanded_where_the_reference_allows_it() {
    for (text, expected) in [
        ("COPY $PWD/a ${EMPTY:-b}", "[\"/home/a\"]->b"),
        ("ENV a=$PWD b=\"x y\"", "<a=/home><b=x y>"),
        ("ENV a $PATHS c", "<a=a b c>"),
        ("EXPOSE $PATHS", "[\"a\", \"b\"]"),
        ("USER $SHELL", "bash"),
        ("WORKDIR $PWD/x", "/home/x"),
        ("LABEL a='$PWD'", "<a=$PWD>"),
        ("RUN echo $PWD", "shell(echo $PWD)"),
        ("CMD echo $PWD", "shell(echo $PWD)"),
        ("RUN --mount=type=cache,target=$PWD x", "Cache@/homeshell(x)"),
        ("COPY <<EOF /x\n\"$PWD\"\nEOF", "[]<<EOF':\"/home\"\n->/x"),
        ("COPY <<'EOF' /x\n$PWD\nEOF", "[]<<EOF':$PWD\n->/x"),
        ("VOLUME $PWD", "[\"/home\"]"),
        ("STOPSIGNAL $1", "one"),
    ] {
        let file = Dockerfile::parse(&format!("FROM x\n{text}\n")).unwrap();
        let expanded = file.stages[0].steps[0].instruction.expand('\\', &lookup).unwrap();
        assert_eq!(shown(&expanded), expected, "{text}");
    }
}

proptest! {
    /// Parsing ends for any text.
    #[test]
    fn any_text_is_accepted_or_refused(text in "(?s).{0,200}") {
        let _ = Dockerfile::parse(&text);
        let _ = expand(&text, '\\', &lookup);
    }

    /// The same with words that have a meaning in a Dockerfile.
    #[test]
    fn instructions_in_any_order_are_accepted_or_refused(words in prop::collection::vec(prop::sample::select(vec![
        "FROM", "RUN", "COPY", "ADD", "ENV", "ARG", "CMD", "ONBUILD", "HEALTHCHECK", "LABEL", "SHELL", "--mount=", "--from=a",
        "type=cache", ",", "=", "a", "[\"a\"]", "[", "\"", "'", "\\", "\n", "\n", " ", " ", "<<EOF", "<<-", "EOF", "#", "$", "${",
        "}", ":-", "%", "/", "*", "`", "\t", "\r\n",
    ]), 0..60)) {
        let text = words.concat();
        if let Ok(file) = Dockerfile::parse(&format!("FROM x\n{text}")) {
            for step in file.stages.iter().flat_map(|stage| &stage.steps) {
                let _ = step.instruction.expand(file.escape, &lookup);
            }
        }
    }

    /// Expanding a quoted text returns the text.
    #[test]
    fn quoted_text_does_not_change(text in "[^'\\\\]{0,40}") {
        prop_assert_eq!(expand(&format!("'{text}'"), '\\', &lookup).unwrap(), text);
    }
}
