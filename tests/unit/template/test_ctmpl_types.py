"""The Go types of template values, with outputs observed in consul-template 0.43.1."""

import pytest
from ctmpl_fixture import go_template
from differential.templates.renderers import ours

CHECK = '(index (index (service "full") 1).Checks 0)'
LEAF = '(caLeaf "full")'
METADATA = '(nomadVar "full").Metadata'
NO_SLICE = '(sprig_slice (service "none") 0 1)'
CERTIFICATE = '(sprig_genCAWithKey "a" 1 (sprig_genPrivateKey "ecdsa"))'

OBSERVED = {
    CHECK: (
        "{big chk-full-2 c passing   full-2 full [standby]    0  {http://127.0.0.1/"
        " map[X:[a]]    false  false    false 10s 1m30s 0s  10000000000 90000000000 0}"
        " 5 6}"
    ),
    f"{CHECK}.Definition.Interval": "10s",
    f"{CHECK}.Definition.TimeoutDuration.Seconds": "90",
    f"{METADATA} | toJSON": (
        '{"Namespace":"default","Path":"full","CreateIndex":5,"ModifyIndex":6,'
        '"CreateTime":1893553445600000000,"ModifyTime":1893553446000000000}'
    ),
    f"{METADATA}.CreateTime": "2030-01-02 03:04:05.6 +0000 UTC",
    f"gt {METADATA}.ModifyTime {METADATA}.CreateTime": "true",
    'printf "%s" (index (nomadVarList "full") 0)': "full",
    'nomadVarList "full"': "[full]",
    'len (nomadVar "none")': "0",
    f'{LEAF}.ValidBefore.Month | printf "%02d %[1]s"': "01 January",
    f'{LEAF}.ValidBefore.Weekday | printf "%d %[1]v"': "1 Monday",
    f"{LEAF}.ValidBefore | toYAML": "2040-01-02T03:04:05Z",
    f'sprig_dict "k" {LEAF}.ValidBefore | toTOML': "k = 2040-01-02T03:04:05Z",
    '(secret "secret/none").Data | toJSON': "null",
    'index (parseYAML "80: a") 80': "a",
    'index (parseYAML "x: {true: b}").x true': "b",
    'service "full" | byPort | toYAML | sprig_trunc 3': "80:",
    'sprig_semver "v1.2" | toJSON': '"1.2.0"',
    'sprig_merge (index (parseJSON "") "x") (sprig_dict "a" 1)': "map[a:1]",
    'sprig_regexSplit "" "" 2 | len': "0",
    f'eq {NO_SLICE} "a"': "false",
    f'{NO_SLICE} | join ","': "",
}


@pytest.mark.parametrize("action", OBSERVED)
def test_observed_output(action):
    assert ours(f"{{{{{action}}}}}")[:2] == (OBSERVED[action], "")


@pytest.mark.parametrize(
    ("encoder", "part"),
    [
        ("toYAML", '  type: ""\n  namespace: ""\n  partition: ""\n  exposedport: 0\n'),
        ("toYAML", '    sessionname: ""\n    interval: 10000000000\n'),
        ("toTOML", '    IntervalDuration = "10s"\n'),
        ("toJSON", '"Type":"","ExposedPort":0,"Definition":{"Interval":"10s",'),
    ],
)
def test_an_encoded_instance_has_the_layout_of_its_checks(encoder, part):
    assert part in ours(f'{{{{index (service "full") 1 | {encoder}}}}}').output


@pytest.mark.parametrize(
    "action",
    [f"{LEAF}.PrivateKey", f"{CERTIFICATE}.PrivateKey", f'index {CERTIFICATE} "key"'],
)
def test_a_misspelled_field_cannot_replace_a_key(action):
    assert "can't" in ours(f"{{{{{action}}}}}").error


@pytest.mark.parametrize(
    ("action", "output"),
    [
        (f"len {NO_SLICE}", "0"),
        ('(index (service "full") 0).ServiceMeta | sprig_keys', "[weight zone]"),
        ('(parseJSON "").hosts | sprig_first', "<no value>"),
        ('parseYAML "a: {b: 1}" | toJSON', '{"a":{"b":1}}'),
        ('mergeMap (parseYAML "a: 1") (parseYAML "b: 2")', "map[a:1 b:2]"),
        ('(nomadVar "none").Metadata.Path', "none"),
    ],
)
def test_templates_that_fail_in_consul_template_keep_working(action, output):
    assert ours(f"{{{{{action}}}}}")[:2] == (output, "")


def test_the_linter_accepts_the_fields_of_a_check_that_only_go_has():
    text = '{{range service "web"}}{{range .Checks}}{{.Namespace}}{{end}}{{end}}'
    assert go_template(text).lint() == []
