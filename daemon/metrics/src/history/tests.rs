//! Tests of windows, of the file, and of rates.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use skep_model::history::{History, HistoryQuery};
use skep_proto::time::UnixTime;
use skep_proto::v1::LocalContainer;
use skep_router::{ServiceTraffic, Traffic};

use super::file::HistoryFile;
use super::frame::{Frame, RouteFrame, ServiceFrame};
use super::rates::{self, Counters};
use super::window::{QueryError, Window};
use crate::reading::{ContainerReading, MachineReading};

const DAY: u32 = 86_400;
/// A midnight.
const BEGIN: u64 = 20_000 * DAY as u64;

fn frame<'a>(services: impl IntoIterator<Item = (&'a str, f32)>) -> Frame {
    let service = |(name, cpu): (&str, f32)| (name.to_owned(), ServiceFrame { cpu, memory: cpu, ..Default::default() });
    Frame { weight: 1, services: services.into_iter().map(service).collect(), ..Frame::default() }
}

fn read(file: &HistoryFile, now: u64, range: u32, points: u32) -> Result<History> {
    Ok(Window::of(&HistoryQuery { range, points, now: BEGIN + now, ..HistoryQuery::default() })?.history(file, ""))
}

#[test]
fn a_window_has_the_finest_step_that_fits() {
    for (range, points, now, expected) in [
        (3600, 360, 11, Ok((10, 360, 10))),
        (3600, 360, 10, Ok((10, 360, 0))),
        (3600, 60, 11, Ok((60, 60, 60))),
        (3600, 7, 1, Ok((520, 7, 40))),
        (60, 360, 25, Ok((10, 6, 20))),
        (DAY, 360, 11, Ok((240, 360, 240))),
        (30 * DAY, 30, 11, Ok((DAY, 30, DAY.into()))),
        (30 * DAY + 1, 30, 0, Err(QueryError::Range)),
        (0, 30, 0, Err(QueryError::Range)),
        (60, 0, 0, Err(QueryError::Points)),
        (60, 361, 0, Err(QueryError::Points)),
    ] {
        let window = Window::of(&HistoryQuery { range, points, now: BEGIN + now, ..HistoryQuery::default() });
        let found = window.map(|history| {
            (history.step, history.points, history.start + u64::from(history.step * history.points) - BEGIN)
        });
        assert_eq!(found, expected, "{range} {points} {now}");
    }
}

#[test]
fn old_metrics_remain_as_averages_in_a_file_of_limited_size() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = HistoryFile::new(directory.path().join("history"));
    for hour in 0..40 * 24 {
        file.add(BEGIN + hour * 3600, &frame([("web", (hour / 24) as f32), ("job", 4.0)]))?;
        file.add(BEGIN + hour * 3600 + 10, &frame([("web", (hour / 24) as f32)]))?;
    }
    let now = u64::from(40 * DAY);
    let month = read(&file, now, 30 * DAY, 30)?;
    assert!(month.services[0].cpu.0.iter().all(|job| *job == Some(2.0)), "{month:?}");
    assert!(month.services[1].cpu.values().eq((10..40).map(|day| day as f32)), "{month:?}");
    assert_eq!(read(&file, now + 1, 3600, 360)?.services[0].cpu.0[..3], [Some(4.0), Some(0.0), None]);
    assert_eq!(read(&file, now + 3601, 3600, 360)?.services, [], "the ring's earlier turn is no part of this hour");

    let names: Vec<String> = (0..2000).map(|number| format!("{number:063}")).collect();
    file.add(BEGIN + now, &frame(names.iter().zip(0..).map(|(name, number)| (name.as_str(), number as f32))))?;
    let crowded = read(&file, now + 11, 10, 1)?.services;
    assert!((400..2000).contains(&crowded.len()) && crowded.last().map(|service| &service.name) == names.last());
    assert!(fs::metadata(file.path())?.len() <= 100_000_000);
    Ok(())
}

#[test]
fn damage_costs_only_the_damaged_periods() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = HistoryFile::new(directory.path().join("history"));
    let (slot, [one, two]) = (36 << 10, [Some(1.0), Some(2.0)]);
    for (position, length, expected) in [
        (20, 2 * slot, [None, one, two]),
        (3, 2 * slot, [None, one, two]),
        (slot + 5, 2 * slot, [one, None, two]),
        (100, slot + 12, [one, None, two]),
        (0, 1, [None, None, two]),
    ] {
        let _ = fs::remove_file(file.path());
        [0, 10].into_iter().try_for_each(|at| file.add(BEGIN + at, &frame([("web", 1.0)])))?;
        let mut bytes = fs::read(file.path())?;
        bytes[position] ^= 0x41;
        fs::write(file.path(), &bytes[..length])?;
        file.add(BEGIN + 20, &frame([("web", 2.0)]))?;
        assert_eq!(read(&file, 31, 30, 3)?.services[0].cpu.0, expected, "{position} {length}");
    }
    Ok(())
}

#[test]
fn rates_count_only_what_was_used_in_the_period() {
    let (began, second) = (Instant::now(), 1_000_000_000);
    let container = |(id, started, cpu_seconds): (&str, i64, u64)| ContainerReading {
        record: Arc::new(LocalContainer { id: id.to_owned(), ..LocalContainer::default() }),
        started_ns: started * second,
        used: skep_runtime::Stats { cpu_ns: cpu_seconds * 1_000_000_000, ..Default::default() },
        service: Some(id.to_owned()),
        ..ContainerReading::default()
    };
    let traffic = |statuses| {
        let total = Traffic { statuses, ..Traffic::default() };
        ServiceTraffic { total, routes: [("GET /".to_owned(), total)].into() }
    };
    let counters = |at: u8, containers: &[(&str, i64, u64)], ticks, statuses| Counters {
        at: began + Duration::from_secs(at.into()),
        time: UnixTime::from_ns(i64::from(at) * second),
        machine: MachineReading { cpus: 2, ticks, ..MachineReading::default() },
        containers: containers.iter().copied().map(container).collect(),
        traffic: [("steady".to_owned(), traffic(statuses))].into(),
    };
    let before = counters(100, &[("steady", 1, 50), ("restarted", 1, 50), ("ended", 1, 9)], [10, 100], [0, 7, 0, 0, 0]);
    let containers = [("steady", 1, 55), ("restarted", 105, 2), ("new", 101, 1), ("missed", 1, 90)];
    let frame = rates::between(&before, &counters(110, &containers, [35, 200], [0, 37, 0, 0, 10]));
    let cpu: Vec<_> = frame.services.iter().map(|(name, usage)| (name.as_str(), usage.cpu.round())).collect();
    assert_eq!(cpu, [("missed", 0.0), ("new", 10.0), ("restarted", 20.0), ("steady", 50.0)]);
    assert_eq!((frame.node.cpu, frame.services["steady"].requests, frame.services["steady"].errors), (50.0, 4.0, 1.0));
    assert_eq!(frame.routes["steady GET /"], RouteFrame { requests: 4.0, errors: 1.0, ..RouteFrame::default() });
}

#[test]
fn routes_displace_no_service_and_the_failing_ones_stay() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (file, mut crowded) =
        (HistoryFile::new(directory.path().join("history")), frame([("web", 1.0), ("web2", 1.0)]));
    let route = |requests, errors| RouteFrame { requests, errors, ..RouteFrame::default() };
    crowded.routes.extend((0..3000).map(|number| (format!("web GET /page{number}"), route(5.0, 0.0))));
    crowded.routes.insert("web POST /orders".to_owned(), route(0.1, 0.1));
    crowded.routes.insert("web2 GET /".to_owned(), route(9.0, 9.0));
    file.add(BEGIN, &crowded)?;
    let all = read(&file, 11, 10, 1)?.services;
    assert!(all.len() == 2 && all.iter().all(|service| service.routes.is_empty()), "{all:?}");
    let window = Window::of(&HistoryQuery { range: 10, points: 1, now: BEGIN + 11, ..HistoryQuery::default() })?;
    let routes = window.history(&file, "web").services.remove(0).routes;
    assert_eq!((routes.len(), routes[0].name.as_str()), (skep_model::history::MAX_ROUTES, "POST /orders"));
    Ok(())
}
