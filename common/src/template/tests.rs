//! Tests of the template language.
#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;

#[test]
fn templates_render_like_go_s() {
    let value = json!({
        "ID": "x", "Spec": { "Name": "web", "Labels": { "a.b": "c" } }, "N": 3, "List": ["p", "q"], "No": null,
        "Items": [{ "V": 1 }, { "V": 2 }], "Yes": true,
    });
    for (template, expected) in [
        ("{{.ID}}", "x"),
        ("{{ .Spec.Name }}: {{.N}}", "web: 3"),
        ("{{json .Spec.Labels}}", r#"{"a.b":"c"}"#),
        ("{{.Spec.Name | upper}}", "WEB"),
        ("{{join .List \", \"}}", "p, q"),
        ("{{index .Spec.Labels \"a.b\"}}", "c"),
        ("{{index .List 1}}", "q"),
        ("{{range .Items}}{{.V}};{{end}}", "1;2;"),
        ("{{range .No}}x{{else}}none{{end}}", "none"),
        ("{{if .Yes}}a{{else}}b{{end}}", "a"),
        ("{{if .No}}a{{else if eq .ID \"x\"}}c{{else}}b{{end}}!", "c!"),
        ("{{len .List}}\t{{.spec.name}}", "2\tweb"),
        ("{{.List}} {{.Spec.Labels}} {{.Missing}}", "[p q] map[a.b:c] <no value>"),
        ("{{(index .Items 1).V}} {{(index .Items 0).V | json}}", "2 1"),
        ("{{title (lower \"ABC\")}}", "Abc"),
        ("a {{- .ID -}} b", "axb"),
        ("{{range .Items}}{{$.ID}}{{.V}}{{end}}", "x1x2"),
        ("plain", "plain"),
        (r#"{{"\x41\101\u00e9\U0001f41d\a\\\""}}{{`\q`}}"#, "AAé\u{1f41d}\x07\\\"\\q"),
        ("{{printf \"%v %v\" 1.0 -10.0}} {{100.0}}", "1 -10 100"),
        ("a{{/* it's \"}} */}}b{{\"}} ) :=\"}}", "ab}} ) :="),
        ("{{with .Spec}}{{.Name}}{{end}}{{with .No}}a{{else with .ID}}{{.}}{{end}}", "webx"),
        ("{{with $s := .Spec}}{{$s.Name}}{{end}}", "web"),
        ("{{range $k, $v := .Spec.Labels}}{{$k}}={{$v}}{{end}}", "a.b=c"),
        ("{{range $i, $e := .List}}{{if $i}},{{end}}{{$e}}{{end}}", "p,q"),
        ("{{$last := 0}}{{range $e := .Items}}{{$last = $e.V}}{{end}}{{$last}}", "2"),
        ("{{$a := 1}}{{if .Yes}}{{$a := 2}}{{$a}}{{end}}{{$a}}", "21"),
        ("{{range $i, $e := .No}}{{else}}{{$a := 1}}{{$a}}{{end}}", "1"),
        ("{{printf \"%-4s|%4s|%.2s|%q\" .ID .ID .Spec.Name .ID}}", "x   |   x|we|\"x\""),
        ("{{printf \"%03d %+d %04d %x %.1f%% %t %v\" .N .N -5 255 2.26 .Yes .List}}", "003 +3 -005 ff 2.3% true [p q]"),
        ("{{.ID | printf \"%d %s\"}}", "%!d(x) %!s(MISSING)"),
    ] {
        assert_eq!(Template::parse(template).unwrap().render(&value).unwrap(), expected, "{template}");
    }
}

#[test]
fn invalid_templates_are_refused() {
    for (template, problem) in [
        ("{{", "unclosed action in \"{{\""),
        ("{{.ID", "unclosed action in \"{{.ID\""),
        ("{{nope .ID}}", "function \"nope\" not defined"),
        ("{{if .A}}x", "unexpected EOF, an {{end}} is missing"),
        ("{{end}}", "unexpected {{end}}"),
        ("{{if .A}}{{else}}{{else}}{{end}}", "unexpected {{else}}"),
        ("{{\"x}}", r#"unterminated quoted string in "{{\"x}}""#),
        (r#"{{"\q"}}"#, r#"invalid or unsupported escape in "{{\"\\q\"}}""#),
        (r#"{{"\xff"}}"#, r#"invalid or unsupported escape in "{{\"\\xff\"}}""#),
        ("{{| json}}", "missing value in \"| json\""),
        ("{{(.A}}", "unclosed left paren in \"(.A\""),
        ("{{.A)}}", "unexpected \")\" in \".A)\""),
        ("{{if .A}}{{$a := 1}}{{end}}{{$a}}", "undefined variable \"$a\" in \"$a\""),
    ] {
        assert_eq!(Template::parse(template).unwrap_err().to_string(), format!("template parsing error: {problem}"));
    }
    let value = json!({ "A": "x" });
    for template in [
        "{{.A.B}}",
        "{{range .A}}{{end}}",
        "{{index .L 5}}",
        "{{index .A -1}}",
        "{{json}}",
        "{{printf \"%.99999f\" 1}}",
    ] {
        assert!(Template::parse(template).unwrap().render(&value).is_err(), "{template}");
    }
}

#[test]
fn the_size_of_a_result_is_limited() {
    let template = Template::parse(r#"{{join (split (printf "%60000s" "") " ") (printf "%60000s" "")}}"#).unwrap();
    assert_eq!(template.render(&json!({})), Err(Error::TooLarge));
}

#[test]
fn the_depth_of_a_template_is_limited() {
    let parentheses = ["{{", &"(".repeat(100_000), "}}"].concat();
    let branches = ["{{if 1}}", &"{{else if 1}}".repeat(100_000)].concat();
    for template in [parentheses, branches, "{{if 1}}".repeat(100_000), "{{$a := 1}}".repeat(100)] {
        assert_eq!(Template::parse(&template).unwrap_err().problem, Problem::TooDeep);
    }
}

#[test]
fn no_sequence_of_tokens_panics() {
    let tokens = ["{{", "}}", "-", " ", "é", "\"", "\\", "(", ")", "|", "$a", ":=", ".", "if", "else", "end", "/*"];
    for number in 0..tokens.len().pow(4) {
        let token = |place: u32| tokens[number / tokens.len().pow(place) % tokens.len()];
        let text = ["{{", token(0), token(1), token(2), token(3), "}}"].concat();
        let _ = Template::parse(&text).map(|template| template.render(&json!({})));
    }
}

#[test]
fn fields_of_a_template_are_found_without_data() {
    for (template, fields) in [
        ("{{.ID}} {{json .Spec.Name}} {{upper (lower .Mode)}}", vec!["ID", "Spec", "Mode"]),
        ("{{if .A}}{{.B}}{{else}}{{.C}}{{end}}", vec!["A", "B", "C"]),
        ("{{range .List}}{{.V}}{{$.ID}}{{else}}{{.D}}{{end}}", vec!["List", "ID", "D"]),
        ("{{with $a := .A}}{{.V}}{{$a.W}}{{end}}", vec!["A"]),
        ("{{json .}} {{\".X\"}} text", vec![]),
    ] {
        assert_eq!(Template::parse(template).unwrap().used_fields(), fields, "{template}");
    }
}

#[test]
fn table_headers_come_from_fields() {
    let text = "{{.ID}}\t{{json .Spec.Name}}\t{{upper (lower .Mode)}}\t{{.Label \"org.example.tier\"}}";
    assert_eq!(Template::parse_with(text, &[".Label"]).unwrap().printed_fields(), ["ID", "Name", "Mode", "tier"]);
}
