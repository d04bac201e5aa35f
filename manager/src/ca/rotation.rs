//! Starts a rotation of the root CA when a client requests it. [`skep_plan::cluster::rotation`] ends it when all nodes
//! are ready for that.
//!
//! The new CA signs all certificates from the start. At that time, nodes trust the old root only. So each new
//! certificate comes with an intermediate certificate: the name and key of the new CA, signed by the old one. Nodes
//! that trust the old root accept it because of the intermediate certificate, and nodes that already trust the new root
//! do not need that. So at each moment, any two nodes accept each other.
//!
//! The intermediate certificate stays in the chains after the end, for nodes that get the new root later. Those of
//! earlier rotations are not needed: no rotation ends before all nodes trust the root from which it started.

use std::time::SystemTime;

use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, IsCa, KeyUsagePurpose};
use skep_proto::v1::{self, Cluster, RootRotation};
use x509_parser::der_parser::asn1_rs::Tag;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::issuer::{Issuer, certificates};
use super::root::{self, RootCa};
use super::{new_tokens, token};

/// Why a rotation can't start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the new root certificate can't be used: {0}")]
    Certificate(String),
    #[error(
        "external CAs are not supported: managers sign the certificates of nodes; give the key of the new root CA, too \
         (--ca-key)"
    )]
    ExternalCa,
    #[error("the root CA can't be rotated: {0}")]
    Root(#[from] root::Error),
    #[error(transparent)]
    Token(#[from] token::Error),
}

/// The change of the CA that a request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CaChange {
    /// The CA is already the requested one, or none was requested.
    Nothing,
    /// The current root is requested, so the rotation in progress ends without a new one.
    Cancel,
    /// A rotation to the given CA, which replaces the target of one in progress.
    Given,
    /// A rotation to a new CA.
    Generate,
}

/// Decides what a request changes. `forced`: a client wants a newly generated root CA.
fn requested(cluster: &Cluster, forced: bool, given: Option<&v1::RootCa>) -> Result<CaChange, Error> {
    let Some(given) = given else { return Ok(if forced { CaChange::Generate } else { CaChange::Nothing }) };
    let is_given = |other: &v1::RootCa| {
        let other = certificates(&other.certificate_pem);
        certificates(&given.certificate_pem).is_ok_and(|given| other.is_ok_and(|other| other == given))
    };
    Ok(match &cluster.root_rotation {
        Some(rotation) if is_given(rotation.root_ca()) => CaChange::Nothing,
        Some(_) if is_given(cluster.root_ca()) => CaChange::Cancel,
        None if is_given(cluster.root_ca()) => CaChange::Nothing,
        _ if given.key_pem.trim().is_empty() => return Err(Error::ExternalCa),
        _ => CaChange::Given,
    })
}

/// Changes the CA as a client has requested. Returns whether this starts a rotation.
pub(crate) fn change(
    cluster: &mut Cluster,
    forced: bool,
    given: Option<&v1::RootCa>,
    now: SystemTime,
) -> Result<bool, Error> {
    let new = match (requested(cluster, forced, given)?, given) {
        (CaChange::Nothing, _) => return Ok(false),
        (CaChange::Cancel, _) => {
            cluster.root_rotation = None;
            cluster.ca_version += 1;
            return Ok(false);
        }
        (CaChange::Given, Some(given)) => checked(given, now)?,
        _ => RootCa::create(now)?,
    };
    start(cluster, &new, now)?;
    Ok(true)
}

/// Starts the rotation to a new root CA.
fn start(cluster: &mut Cluster, new: &RootCa, now: SystemTime) -> Result<(), Error> {
    let old = cluster.root_ca.get_or_insert_default();
    let current = RootCa::load(old)?;
    old.public_key = current.public_key()?.into();
    // Some nodes may trust only the root before the current one: if they were down since the last rotation has ended.
    let earlier = certificate_texts(&old.intermediates_pem).next().unwrap_or_default();
    let root_ca = v1::RootCa {
        public_key: new.public_key()?.into(),
        intermediates_pem: cross_sign(&current, new)? + &earlier,
        former_pem: old.certificate_pem.clone(),
        ..new.to_stored()
    };
    let join_tokens = Some(new_tokens(&root_ca)?);
    cluster.root_rotation = Some(RootRotation { root_ca: Some(root_ca), join_tokens });
    cluster.ca_version += 1;
    // During the rotation, and after it.
    Issuer::of(cluster)?.verify(now)?;
    Ok(Issuer::from(new.clone()).verify(now)?)
}

/// Checks the root CA of a client.
fn checked(given: &v1::RootCa, now: SystemTime) -> Result<RootCa, Error> {
    let refused = |reason: &str| Error::Certificate(reason.to_owned());
    let found = certificates(&given.certificate_pem).map_err(|error| Error::Certificate(error.to_string()))?;
    let [der] = found.as_slice() else { return Err(refused("give exactly one certificate, in PEM format")) };
    let (_, certificate) = X509Certificate::from_der(der).map_err(|error| refused(&error.to_string()))?;
    if !certificate.is_ca() {
        return Err(refused("it is not the certificate of a CA"));
    }
    let now = now.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let validity = certificate.validity();
    if !i64::try_from(now)
        .is_ok_and(|now| (validity.not_before.timestamp()..validity.not_after.timestamp()).contains(&now))
    {
        return Err(refused("it is not valid now"));
    }
    let text = certificate_texts(&given.certificate_pem).next().unwrap_or_default();
    Ok(RootCa::import(&text, &given.key_pem)?)
}

/// A certificate with the name and the key of the new CA, signed by the old one. PEM.
fn cross_sign(old: &RootCa, new: &RootCa) -> Result<String, Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(new.certificate_pem())?;
    params.serial_number = Some(root::serial()?);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // Both CAs may have the same name. Without this, OpenSSL takes the certificate for a self-signed one.
    params.use_authority_key_identifier_extension = true;
    // Always valid (RFC 5280, 4.1.2.5): nodes that refused it because of a wrong clock could never end the rotation.
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = rcgen::date_time_ymd(9999, 12, 31);
    Ok(old.sign_params(&params, &new.key()?)?)
}

/// The subject of a certificate, for another certificate.
fn subject(pem: &str) -> Result<DistinguishedName, Error> {
    let refused = || Error::Certificate("its subject has values of an unsupported type".to_owned());
    let mut name = DistinguishedName::new();
    for der in certificates(pem)? {
        let (_, certificate) =
            X509Certificate::from_der(&der).map_err(|error| Error::Certificate(error.to_string()))?;
        for attribute in certificate.subject().iter_attributes() {
            let oid: Vec<u64> = attribute.attr_type().iter().ok_or_else(refused)?.collect();
            let text = attribute.as_str().map_err(|_| refused())?;
            let value = match attribute.attr_value().tag() {
                Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
                Tag::PrintableString => DnValue::PrintableString(text.try_into().map_err(|_| refused())?),
                Tag::Ia5String => DnValue::Ia5String(text.try_into().map_err(|_| refused())?),
                _ => return Err(refused()),
            };
            name.push(DnType::from_oid(&oid), value);
        }
    }
    Ok(name)
}

/// The certificates in a PEM text, without the text around them.
fn certificate_texts(pem: &str) -> impl Iterator<Item = String> {
    let parts = pem.split_inclusive("-----END CERTIFICATE-----");
    parts.filter_map(|part| part.find("-----BEGIN CERTIFICATE-----").map(|at| part[at..].to_owned() + "\n"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use rustls_pki_types::CertificateDer;
    use skep_proto::v1::Role;

    use super::*;
    use crate::ca::certificate;
    use crate::peer::Peer;

    fn cluster() -> Cluster {
        let root_ca = Some(RootCa::create(SystemTime::now()).unwrap().to_stored());
        Cluster { root_ca, ..Cluster::default() }
    }

    /// Ends the rotation, as the leader's plan does.
    fn end(cluster: &mut Cluster) {
        cluster.root_ca = cluster.root_rotation.take().unwrap().root_ca;
    }

    fn parse(pem: &str) -> Vec<CertificateDer<'static>> {
        certificates(pem).unwrap()
    }

    /// A root CA of a user, with another key type and more names than ours.
    fn users_root() -> v1::RootCa {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CountryName, DnValue::PrintableString("DE".try_into().unwrap()));
        params.distinguished_name.push(DnType::CommonName, "Example Root");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let certificate_pem = format!("Example Root\n{}", params.self_signed(&key).unwrap().pem().trim());
        v1::RootCa { certificate_pem, key_pem: key.serialize_pem(), ..v1::RootCa::default() }
    }

    #[test]
    fn a_request_starts_replaces_or_cancels_a_rotation() {
        let (idle, now) = (cluster(), SystemTime::now());
        let given = users_root();
        let mut rotating = idle.clone();
        assert!(change(&mut rotating, false, Some(&given), now).unwrap());
        let without_key = |root: &v1::RootCa| v1::RootCa { key_pem: String::new(), ..root.clone() };
        let current = without_key(idle.root_ca());
        for (what, cluster, forced, root, expected) in [
            ("nothing", &idle, false, None, CaChange::Nothing),
            ("any new root", &idle, true, None, CaChange::Generate),
            ("any new root again", &rotating, true, None, CaChange::Generate),
            ("a root", &idle, false, Some(&given), CaChange::Given),
            ("the same root again", &rotating, true, Some(&without_key(&given)), CaChange::Nothing),
            ("the current root", &idle, false, Some(&current), CaChange::Nothing),
            ("the current root during a rotation", &rotating, false, Some(&current), CaChange::Cancel),
        ] {
            assert_eq!(requested(cluster, forced, root).unwrap(), expected, "{what}");
        }
        assert!(matches!(requested(&idle, false, Some(&without_key(&given))), Err(Error::ExternalCa)));
        change(&mut rotating, false, Some(&current), now).unwrap();
        assert!(rotating.root_rotation.is_none() && rotating.ca_version == 2);
    }

    #[test]
    fn an_unusable_root_is_refused_with_the_reason() {
        let (given, now) = (users_root(), SystemTime::now());
        let other = users_root();
        let leaf = RootCa::create(now).unwrap();
        let subject = Peer { node_id: "n".into(), role: Role::Worker, cluster_id: "c".into() };
        let leaf = leaf.sign(&certificate::request().unwrap().1, &subject, Duration::from_secs(60), now).unwrap();
        let with = |certificate_pem: &str, key_pem: &str| v1::RootCa {
            certificate_pem: certificate_pem.into(),
            key_pem: key_pem.into(),
            ..v1::RootCa::default()
        };
        let (certificate, key) = (given.certificate_pem.as_str(), given.key_pem.as_str());
        for (root, at, reason) in [
            (with("", key), now, "exactly one certificate"),
            (with(&(certificate.to_owned() + "\n" + &other.certificate_pem), key), now, "exactly one certificate"),
            (with(&leaf, key), now, "not the certificate of a CA"),
            (with(certificate, key), SystemTime::UNIX_EPOCH, "not valid now"),
            (with(certificate, &key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY")), now, "not encrypted"),
            (with(certificate, &other.key_pem), now, "does not belong to the certificate"),
        ] {
            let error = checked(&root, at).unwrap_err().to_string();
            assert!(error.contains(reason), "{reason}: {error}");
        }
    }

    #[test]
    fn a_root_is_accepted_with_each_key_format_of_openssl() {
        let dir = tempfile::tempdir().unwrap();
        let openssl = |line: &str| {
            let mut command = std::process::Command::new("openssl");
            let output = command.args(line.split(' ')).current_dir(dir.path()).output().unwrap();
            assert!(output.status.success(), "{line}: {output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        for (line, label) in [
            ("ecparam -genkey -name prime256v1 -noout", "EC PRIVATE KEY"),
            ("ecparam -genkey -name secp384r1", "EC PARAMETERS"),
            ("genrsa -traditional 2048", "RSA PRIVATE KEY"),
            ("genpkey -algorithm ed25519", "PRIVATE KEY"),
        ] {
            let key_pem = openssl(line);
            assert!(key_pem.starts_with(&format!("-----BEGIN {label}")), "{line}");
            std::fs::write(dir.path().join("key"), &key_pem).unwrap();
            let certificate_pem = openssl("req -x509 -new -key key -subj /CN=root -days 2");
            let given = v1::RootCa { certificate_pem, key_pem, ..v1::RootCa::default() };
            let started = change(&mut cluster(), false, Some(&given), SystemTime::now() + Duration::from_secs(60));
            assert!(matches!(started, Ok(true)), "{line}: {started:?}");
        }
    }

    #[test]
    fn nodes_accept_each_other_at_each_moment_of_a_rotation() {
        let now = SystemTime::now();
        let mut cluster = cluster();
        // A node that gets its certificate now.
        let node = |cluster: &Cluster| {
            let (issuer, request) = (Issuer::of(cluster).unwrap(), certificate::request().unwrap().1);
            let subject = Peer { node_id: "n".into(), role: Role::Manager, cluster_id: "c".into() };
            let chain = issuer.sign(&request, &subject, Duration::from_secs(60), now).unwrap();
            (chain, issuer.trusted_pem().to_owned())
        };
        let accept_each_other = |nodes: &[&(String, String)]| {
            for (chain, _) in nodes {
                for (_, trusted) in nodes {
                    let mut roots = rustls::RootCertStore::empty();
                    roots.add(parse(trusted).remove(0)).unwrap();
                    let provider = std::sync::Arc::new(crate::tls_provider::ring());
                    let verifier =
                        rustls::server::WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build();
                    let since = now.duration_since(SystemTime::UNIX_EPOCH).unwrap();
                    let (at, chain) = (rustls_pki_types::UnixTime::since_unix_epoch(since), parse(chain));
                    verifier.unwrap().verify_client_cert(&chain[0], &chain[1..], at).unwrap();
                }
            }
        };
        let old = node(&cluster);
        // The leader's clock is a day ahead, then 50 years behind.
        let day = Duration::from_secs(86_400);
        change(&mut cluster, true, None, now + day).unwrap();
        let renewed = node(&cluster);
        change(&mut cluster, false, Some(&users_root()), now - day * 365 * 50).unwrap();
        let for_new_target = node(&cluster);
        accept_each_other(&[&old, &renewed, &for_new_target]);
        end(&mut cluster);
        let after_the_end = node(&cluster);
        accept_each_other(&[&for_new_target, &after_the_end]);
        // A node was down since before the end.
        change(&mut cluster, true, None, now).unwrap();
        let next = node(&cluster);
        accept_each_other(&[&for_new_target, &after_the_end, &next]);
        end(&mut cluster);
        let after_the_next_end = node(&cluster);
        accept_each_other(&[&next, &after_the_next_end]);
        assert_eq!(parse(&after_the_next_end.0).len(), 3, "the chain does not grow");
    }
}
