//! Why a line of a Dockerfile is invalid. Most texts are BuildKit's, because people search for them.

/// Why an instruction or a directive is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum SyntaxError {
    #[error("the instruction has more than {0} bytes: move its text to a file or a here-document")]
    TooLong(usize),
    #[error("file with no instructions")]
    Empty,
    #[error("dockerfile contains no stages to build")]
    NoStages,
    #[error("no build stage in current context")]
    BeforeFirstStage,
    #[error("{0:?} is not one instruction")]
    NotOneInstruction(String),
    #[error("unknown instruction: {0}")]
    UnknownInstruction(String),
    /// An instruction, and the rule that its arguments break.
    #[error("{0} {1}")]
    Arguments(String, ArgumentRule),
    #[error("Syntax error - can't find = in {0:?}. Must be of the form: name=value")]
    NotAPair(String),
    #[error("when using JSON array syntax, arrays must be comprised of strings only")]
    NotStrings,
    #[error("invalid name for build stage: {0:?}, name can't start with a number or contain symbols")]
    StageName(String),
    #[error("unterminated heredoc")]
    OpenHeredoc,
    #[error("only one {0} parser directive can be used")]
    DuplicateDirective(String),
    #[error("invalid escape token {0:?} does not match ` or \\")]
    Escape(String),
    #[error("unknown flag: --{0}")]
    UnknownFlag(String),
    #[error("duplicate flag specified: {0}")]
    DuplicateFlag(String),
    #[error("missing a value on flag: {0}")]
    FlagWithoutValue(String),
    #[error("expecting boolean value for flag {flag}, not: {value}")]
    FlagNotBoolean { flag: String, value: String },
    #[error("invalid network mode {0:?}: use default, none or host")]
    Network(String),
    #[error("security {0:?} is not valid: use sandbox or insecure")]
    Security(String),
    #[error("Chaining ONBUILD via `ONBUILD ONBUILD` isn't allowed")]
    NestedTrigger,
    #[error("Missing command after HEALTHCHECK CMD")]
    NoHealthCommand,
    #[error("Unknown type {0:?} in HEALTHCHECK (try CMD)")]
    HealthType(String),
    #[error("--retries={0}: give a whole number, 0 or more")]
    Retries(String),
    #[error("--{flag}={value}: {error}")]
    Duration { flag: String, value: String, error: DurationError },
    #[error(transparent)]
    Mount(#[from] MountError),
}

impl SyntaxError {
    pub(super) fn arguments(instruction: &str, rule: ArgumentRule) -> Self {
        Self::Arguments(instruction.to_owned(), rule)
    }
}

/// A rule for the arguments of an instruction, or for its place. The message follows the instruction's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ArgumentRule {
    #[error("takes no arguments")]
    None,
    #[error("requires exactly one argument")]
    One,
    #[error("requires at least one argument")]
    AtLeastOne,
    #[error("must have two arguments")]
    Two,
    #[error("requires at least two arguments, but only one was provided. Destination could not be determined")]
    AtLeastTwo,
    #[error("requires either one or three arguments")]
    OneOrThree,
    #[error("requires the arguments to be in JSON form")]
    Json,
    #[error("specified can not be an empty string")]
    NotEmpty,
    #[error("names can not be blank")]
    Named,
    #[error("cannot accept a heredoc as a destination")]
    PlainDestination,
    #[error("isn't allowed as an ONBUILD trigger")]
    NoTrigger,
    #[error("is not possible here")]
    OnlyInFiles,
}

/// Why a duration of `HEALTHCHECK` is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    #[error("a duration is like 500ms, 30s or 1m30s")]
    Malformed,
    #[error("it can't be less than 1ms")]
    TooShort,
    #[error("the duration is too long")]
    TooLong,
}

/// Why the value of `RUN --mount` is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MountError {
    #[error("unsupported mount type {0:?}: use bind, cache, tmpfs, secret or ssh")]
    Type(String),
    #[error("unexpected key '{key}' in '{key}={value}'")]
    UnknownKey { key: String, value: String },
    #[error("invalid field '{0}' must be a key=value pair")]
    NoValue(String),
    #[error("invalid value for {key}: {value}")]
    NotBoolean { key: String, value: String },
    #[error("invalid value {value:?} for {key}")]
    Value { key: String, value: String },
    #[error("invalid value {0:?} for sharing: use shared, private or locked")]
    Sharing(String),
    #[error("a mount needs a target: add target=/path")]
    NoTarget,
    #[error("this mount type does not support the option {0}")]
    NotForType(&'static str),
}
