//! Tests of tables on terminals, in pipes and with `--format`.
#![allow(clippy::unwrap_used)]

use super::*;

struct Row {
    name: &'static str,
    ports: &'static str,
    labels: BTreeMap<String, String>,
}

fn rows(name: &'static str, ports: &'static str) -> [Row; 1] {
    let labels = [("a", "1,b=3"), ("b", "2")].map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    [Row { name, ports, labels }]
}

fn table(rows: &[Row]) -> Table<'_, Row> {
    let mut table = Table::new(rows);
    table.column("ID", "ID", |_| "z24u6mnj4rjt").low_priority();
    table.column("Name", "NAME", |row| row.name).essential();
    table.column("Image", "IMAGE", |_| "library/nginx").shortens_to(8);
    table.column("Ports", "PORTS", |row| row.ports);
    table.labels(|row| Some(&row.labels));
    table
}

#[test]
fn tables_are_formatted_like_docker_s() {
    let row = |cells: &[&str]| cells.iter().map(|cell| (*cell).to_owned()).collect::<Vec<_>>();
    let out = plain(row(&["ID", "NAME", "PORTS"]), vec![row(&["z24u6mnj4rjt", "web", "*:8080->80/tcp"])]);
    assert_eq!(out, "ID             NAME      PORTS\nz24u6mnj4rjt   web       *:8080->80/tcp\n");
}

#[test]
fn a_narrow_terminal_drops_and_shortens_columns_by_priority() {
    let rows = rows("web", "*:80->80/tcp");
    let docker =
        "ID             NAME      IMAGE           PORTS\nz24u6mnj4rjt   web       library/nginx   *:80->80/tcp\n";
    for (width, expected) in [
        (None, docker),
        (Some(53), docker),
        (Some(47), "ID            NAME  IMAGE          PORTS\nz24u6mnj4rjt  web   library/nginx  *:80->80/tcp\n"),
        (Some(46), "NAME  IMAGE          PORTS\nweb   library/nginx  *:80->80/tcp\n"),
        (Some(28), "NAME  IMAGE     PORTS\nweb   library…  *:80->80/tcp\n"),
        (Some(27), "NAME  IMAGE\nweb   library/nginx\n"),
        (Some(3), "NA…\nweb\n"),
    ] {
        assert_eq!(table(&rows).render(width), expected, "{width:?}");
    }
}

#[test]
fn the_dropped_columns_are_named_unless_they_are_empty() {
    for (ports, width, dropped) in [
        ("*:80->80/tcp", None, &[][..]),
        ("*:80->80/tcp", Some(47), &[]),
        ("*:80->80/tcp", Some(46), &["ID"]),
        ("*:80->80/tcp", Some(27), &["ID", "PORTS"]),
        ("", Some(35), &[]),
    ] {
        assert_eq!(table(&rows("web", ports)).styled(width).dropped, dropped, "{width:?}");
    }
}

#[test]
fn a_long_text_gets_the_room_that_the_other_columns_leave() {
    let mut table = Table::new(&["no suitable node"]);
    table.column("Error", "ERROR", |error| error).shortens_to(6).grows_from(8);
    table.column("ID", "ID", |_| "z24u6mnj").low_priority();
    for (width, expected) in [
        (None, "no suitable node   z24u6mnj"),
        (Some(80), "no suitable node   z24u6mnj"),
        (Some(23), "no suitable…   z24u6mnj"),
        (Some(18), "no suit…  z24u6mnj"),
        (Some(17), "no suitable node"),
    ] {
        assert_eq!(table.render(width).lines().nth(1), Some(expected), "{width:?}");
    }
}

#[test]
fn an_empty_column_is_dropped_first() {
    let table = table(&rows("web", "")).render(Some(35));
    assert_eq!(table, "ID            NAME  IMAGE\nz24u6mnj4rjt  web   library/nginx\n");
}

#[test]
fn an_empty_column_goes_before_a_long_text_is_cut() {
    let mut table = Table::new(&["no suitable node"]);
    table.column("Node", "NODE", |_| "").essential();
    table.column("Error", "ERROR", |error| error).essential().grows_from(8);
    for (width, expected) in [(26, "NODE      ERROR\n          no suitable node\n"), (25, "ERROR\nno suitable node\n")]
    {
        assert_eq!(table.render(Some(width)), expected, "{width}");
    }
}

#[test]
fn a_name_can_keep_its_end() {
    let mut table = Table::new(&["example.com/shop/web"]);
    table.column("Image", "IMAGE", |image| image).keeps_end();
    for (width, expected) in [(20, "example.com/shop/web"), (12, "exa…shop/web"), (1, "…")] {
        assert_eq!(table.render(Some(width)).lines().nth(1), Some(expected), "{width}");
    }
}

#[test]
fn no_line_is_wider_than_the_terminal() {
    let rows = rows("日本語のサービス", "one\ttwo\nthree\x1b[2J");
    for width in 1..100 {
        let table = table(&rows).render(Some(width));
        assert!(table.lines().count() == 2 && !table.contains(['\t', '\x1b']), "{table}");
        assert!(table.lines().all(|line| console::measure_text_width(line) <= width), "{width}: {table}");
    }
}

#[test]
fn a_cell_forges_no_rows_or_columns() {
    let (hostile, harmless) = (rows("a\tb\nc", ""), rows("a b c", ""));
    assert_eq!(table(&hostile).render(None), table(&harmless).render(None));
    for format in ["table", r"table {{.Name}}\t{{.ID}}"] {
        assert_eq!(table(&hostile).format(format).unwrap(), table(&harmless).format(format).unwrap());
    }
}

#[test]
fn formats_offer_all_fields() {
    let rows = rows("web", "");
    let json = r#"{"ID":"z24u6mnj4rjt","Image":"library/nginx","Labels":"a=1,b=3,b=2","Name":"web","Ports":""}"#;
    for (format, expected) in [
        ("json", json),
        ("{{.ID}} {{.name | upper}}", "z24u6mnj4rjt WEB"),
        (r#"{{.Label "a"}} {{.Label "none"}}|{{printf "%-5s|" .Name}}"#, "1,b=3 |web  |"),
        (r"table {{.Name}}\t{{.Labels}}", "NAME      LABELS\nweb       a=1,b=3,b=2"),
    ] {
        assert_eq!(table(&rows).format(format).unwrap().trim_end(), expected);
    }
}

#[test]
fn a_template_with_an_unknown_field_is_an_error_that_lists_the_known_ones() {
    let mut table = table(&[]);
    table.columns.truncate(2);
    let error = table.format("{{.Bogus}}").unwrap_err();
    assert_eq!(error.to_string(), "template: there is no field \"Bogus\" in this list; it has ID, Name");
}

#[test]
fn items_can_be_a_table() {
    let values = [serde_json::json!({ "Number": 7, "State": "failed" })];
    let text = table_of(&values, r"{{.Number}}\t{{.State}}").ok();
    assert_eq!(text.as_deref(), Some("NUMBER    STATE\n7         failed\n"));
}
