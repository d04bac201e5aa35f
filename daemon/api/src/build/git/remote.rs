//! Asks a Git server for one commit, without its history. `gix` implements the protocol. Blocks.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, BufRead, Write};
use std::ops::ControlFlow;
use std::rc::Rc;

use gix::ObjectId;
use gix::bstr::BString;
use gix::progress::Discard;
use gix::protocol::fetch::{Arguments, Response};
use gix::protocol::ls_refs::RefPrefixes;
use gix::protocol::{Command, Handshake, LsRefsCommand, command};
use gix_transport::client::blocking_io::HandleProgress;
use gix_transport::client::blocking_io::http::Transport;
use gix_transport::{Protocol, Service};
use reqwest::Url;

use super::errors::{failed, invalid};
use super::http::HttpBackend;
use super::pack::HASH;

/// Maximum size of the compressed files of a commit. They are written to disk.
const MAX_PACK: u64 = 4 << 30;

/// A repository whose server has answered.
pub(super) struct Remote {
    backend: HttpBackend,
    transport: Transport<HttpBackend>,
    handshake: Handshake,
}

fn agent() -> command::Feature {
    ("agent", Some(concat!("skep/", env!("CARGO_PKG_VERSION")).into()))
}

/// The names that a reference can mean, in Git's order.
fn candidates(reference: &str) -> Vec<String> {
    match reference {
        "" => vec!["HEAD".to_owned()],
        full if full.starts_with("refs/") => vec![full.to_owned()],
        short => ["refs/tags/", "refs/heads/"].map(|kind| format!("{kind}{short}")).to_vec(),
    }
}

impl Remote {
    pub(super) fn open(mut url: Url, backend: HttpBackend) -> io::Result<Self> {
        // The backend adds the login. Fails only for addresses without a host.
        let _ = (url.set_username(""), url.set_password(None));
        let url = gix::Url::try_from(url.as_str()).map_err(failed)?;
        let mut transport = Transport::new_http(backend.clone(), url, Protocol::V2, false);
        let handshake =
            gix::protocol::handshake(&mut transport, Service::UploadPack, |_| Ok(None), Vec::new(), &mut Discard);
        Ok(Self { backend, handshake: handshake.map_err(failed)?, transport })
    }

    /// The id of the commit that a reference names.
    pub(super) fn resolve(&mut self, reference: &str) -> io::Result<ObjectId> {
        let names = candidates(reference);
        // Servers without version 2 of the protocol have already sent all references.
        let listed = match self.handshake.refs.take() {
            Some(listed) => listed,
            None => {
                let mut prefixes = RefPrefixes::new();
                prefixes.extend(names.iter().map(|name| BString::from(name.as_str())));
                let list = LsRefsCommand::new(Some(prefixes), &self.handshake.capabilities, agent());
                list.invoke_blocking(&mut self.transport, &mut Discard, false).map_err(failed)?
            }
        };
        let commit_of = |name: &String| {
            let (_, target, peeled) =
                listed.iter().map(|found| found.unpack()).find(|found| found.0 == name.as_str())?;
            peeled.or(target).map(ToOwned::to_owned)
        };
        let found = names.iter().find_map(commit_of).or_else(|| ObjectId::from_hex(reference.as_bytes()).ok());
        found.ok_or_else(|| invalid(format!("it has no branch or tag {reference:?}")))
    }

    /// Writes the pack with the objects of a commit to a file.
    pub(super) fn fetch(mut self, commit: ObjectId, mut to: &File, max_bytes: u64) -> io::Result<()> {
        let version = self.handshake.server_protocol_version;
        let mut features = Command::Fetch.default_features(version, &self.handshake.capabilities);
        // With this feature, the lines before the pack would have channel numbers, too.
        features.retain(|(name, _)| *name != "sideband-all");
        features.push(agent());
        Response::check_required_features(version, &features).map_err(failed)?;
        let mut arguments = Arguments::new(version, features, false);
        arguments.want(commit);
        if arguments.can_use_deepen() {
            arguments.deepen(1);
        }
        let mut answer = arguments.send(&mut self.transport, true).map_err(failed)?;
        let has_pack = match Response::from_line_reader(version, HASH, &mut answer, true, false).map_err(failed) {
            Ok(response) => response.has_pack(),
            // The words of git-upload-pack.
            Err(error) if error.to_string().contains("not our ref") => false,
            Err(error) => return Err(error),
        };
        if !has_pack {
            return Err(invalid(format!("the server has no commit {commit}; check that it was pushed")));
        }
        self.backend.allow(MAX_PACK.min(max_bytes));
        let server_error = Rc::new(RefCell::new(None));
        let reported = Rc::clone(&server_error);
        let on_message: HandleProgress<'_> = Box::new(move |is_error, text| {
            if !is_error {
                return ControlFlow::Continue(());
            }
            reported.replace(Some(invalid(String::from_utf8_lossy(text).trim())));
            ControlFlow::Break(())
        });
        answer.set_progress_handler(Some(on_message));
        loop {
            let piece = answer.fill_buf().map_err(|error| server_error.take().unwrap_or(error))?;
            if piece.is_empty() {
                return Ok(());
            }
            let length = piece.len();
            skep_image::check_room(to, length as u64)?;
            to.write_all(piece)?;
            answer.consume(length);
        }
    }
}
