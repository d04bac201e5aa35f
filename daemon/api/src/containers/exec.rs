//! `/exec`: runs additional processes in containers.

use axum::Json;
use axum::extract::{Extension, FromRequest, Request, State};
use axum::response::{IntoResponse, Response};
use bollard_stubs::models;
use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use serde_json::{Value, json};
use skep_engine::{Engine, ExecConfig};
use skep_runtime::ExecSpec;
use tokio_util::sync::CancellationToken;

use super::attach::{AttachTarget, Upgrade, connect_client};
use super::detach::DetachKeys;
use super::lifecycle::signal;
use crate::protocol::body::{JsonBody, OptionalJson};
use crate::protocol::params::{Params, Path};
use crate::{ApiError, ApiVersion};

/// The header with which a manager identifies itself in requests about a process. Its value changes with each restart.
pub(crate) const RELAY: &str = "skep-relay";
/// The parameter with which a manager confirms that it has sent all output of a process to the client.
pub(crate) const DELIVERED: &str = "delivered";

fn relay(headers: &HeaderMap) -> Option<&str> {
    headers.get(RELAY)?.to_str().ok().filter(|value| skep_proto::id::is_id(value))
}

pub(crate) async fn create(
    State(engine): State<Engine>,
    Path(name): Path,
    JsonBody(body): JsonBody<models::ExecConfig>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let detach_keys = body.detach_keys.unwrap_or_default();
    DetachKeys::parse(&detach_keys)?;
    if body.cmd.as_ref().is_none_or(Vec::is_empty) {
        return Err(ApiError::bad_request("No exec command specified"));
    }
    let program = ExecSpec {
        args: body.cmd.unwrap_or_default(),
        env: body.env.unwrap_or_default(),
        cwd: body.working_dir.filter(|path| !path.is_empty()),
        user: body.user.filter(|user| !user.is_empty()),
        tty: body.tty.unwrap_or(false),
        privileged: body.privileged.unwrap_or(false),
        terminal_size: size(body.console_size),
        ..ExecSpec::default()
    };
    let config = ExecConfig {
        program,
        detach_keys,
        stdin: body.attach_stdin.unwrap_or(false),
        stdout: body.attach_stdout.unwrap_or(false),
        stderr: body.attach_stderr.unwrap_or(false),
    };
    let id = engine.containers().create_exec(&name, config)?;
    Ok((StatusCode::CREATED, Json(json!({ "Id": id }))))
}

/// Rows and columns of a terminal, if both are given.
fn size(size: Option<Vec<usize>>) -> Option<(u16, u16)> {
    let [rows, columns] = size?[..] else { return None };
    Some((u16::try_from(rows).ok()?, u16::try_from(columns).ok()?)).filter(|size| *size != (0, 0))
}

pub(crate) async fn start(
    State(engine): State<Engine>,
    State(ending): State<CancellationToken>,
    Extension(version): Extension<ApiVersion>,
    Path(id): Path,
    mut request: Request,
) -> Result<Response, ApiError> {
    let upgrade = Upgrade::take(&mut request);
    // Without an upgrade, HTTP tells the client whether the output is complete.
    let relay = relay(request.headers()).filter(|_| upgrade.is_some()).map(str::to_owned);
    let OptionalJson(body) = OptionalJson::<models::ExecStartConfig>::from_request(request, &()).await?;
    let body = body.unwrap_or_default();
    let detached = body.detach.unwrap_or(false);
    // As with Docker, this request decides whether the output is framed, and the create request decides whether the
    // process has a terminal.
    let raw = body.tty.unwrap_or(false);
    let config = engine.containers().inspect_exec(&id).await?.config;
    let keys = config.program.tty.then(|| DetachKeys::parse(&config.detach_keys)).transpose()?;
    let streams = engine.containers().start_exec(&id, detached, raw, size(body.console_size), relay.as_deref()).await?;
    Ok(match streams {
        Some(stream) => {
            connect_client(ending, version, upgrade, AttachTarget::Program(stream), raw, keys, Bytes::new())
        }
        None => StatusCode::OK.into_response(),
    })
}

pub(crate) async fn resize(
    State(engine): State<Engine>,
    Path(id): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let (rows, columns) = terminal_size(&params)?;
    engine.containers().resize_exec(&id, rows, columns)?;
    Ok(StatusCode::OK)
}

/// Sends a signal to a process that was started with exec.
#[cfg_attr(test, utoipa::path(
    post, path = "/exec/{id}/kill", operation_id = "ExecKill",
    params(("signal" = String, Query, description = "The name or number of the signal, such as `SIGTERM`.")),
    responses((status = 204, description = "The signal was sent.")),
))]
pub(crate) async fn kill(State(engine): State<Engine>, Path(id): Path, params: Params) -> Result<StatusCode, ApiError> {
    let signal = signal(&params)?.ok_or_else(|| ApiError::bad_request("missing query parameter `signal`"))?;
    engine.containers().signal_exec(&id, signal).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Parses the parameters `h` and `w`: rows and columns of a terminal.
pub(crate) fn terminal_size(params: &Params) -> Result<(u16, u16), ApiError> {
    let number = |name: &str| {
        let number = params.number(name)?;
        u16::try_from(number).map_err(|_| ApiError::bad_request(format!("invalid {name} {number}: use 0 to 65535")))
    };
    Ok((number("h")?, number("w")?))
}

pub(crate) async fn inspect(
    State(engine): State<Engine>,
    State(ending): State<CancellationToken>,
    Path(id): Path,
    params: Params,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    // The streams were cut, and Docker's client takes a missing exit code for 0.
    if ending.is_cancelled() {
        return Err(ApiError::unavailable(
            "the daemon stopped during the command, so its exit code is unknown and its output may be incomplete",
        ));
    }
    if params.flag(DELIVERED) {
        engine.containers().confirm_exec_output(&id, relay(&headers))?;
    }
    let exec = engine.containers().inspect_exec_through(&id, relay(&headers)).await?;
    let program = &exec.config.program;
    let (entrypoint, arguments) = program.args.split_first().map_or(("", &[][..]), |(first, rest)| (first, rest));
    Ok(Json(json!({
        "ID": exec.id, "Running": exec.running, "ExitCode": exec.exit_code, "ContainerID": exec.container_id,
        "CanRemove": false, "DetachKeys": "", "Pid": exec.pid,
        "OpenStdin": exec.config.stdin, "OpenStdout": exec.config.stdout, "OpenStderr": exec.config.stderr,
        "ProcessConfig": {
            "tty": program.tty, "entrypoint": entrypoint, "arguments": arguments, "privileged": program.privileged,
            "user": program.user.clone().unwrap_or_default(),
        },
    })))
}
