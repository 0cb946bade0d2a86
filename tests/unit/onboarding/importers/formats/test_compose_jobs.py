"""Import of one-shot Compose services as release commands or jobs."""

from __future__ import annotations

from typing import Any

from tests.unit.onboarding.importers.test_convert import import_services, messages, parse_result

FLYWAY = {"image": "flyway/flyway:11", "command": "migrate", "environment": {"URL": "a"}, "volumes": ["/srv/sql:/sql:ro"]}


def app(*jobs: str, **fields: Any) -> dict[str, Any]:
    return {"image": "a", "depends_on": {job: {"condition": "service_completed_successfully"} for job in jobs}, **fields}


def test_dependency_with_other_image_becomes_release_command() -> None:
    result = import_services(app=app("migrate"), migrate=FLYWAY)
    [service] = parse_result(result)
    assert (service.release, service.release_image, service.env) == (("migrate",), "flyway/flyway:11", {"URL": "a"})
    assert [volume.target for volume in service.volumes] == ["/sql"]
    assert "the service now also has these settings of migrate: URL, volumes" in messages(result)


def test_settings_dropped_from_release_command_are_reported() -> None:
    result = import_services(app=app("migrate", environment={"URL": "b"}), migrate={**FLYWAY, "image": "a", "user": "root"})
    assert "runs without these settings of migrate: URL, user" in messages(result)


def test_dependency_with_conflicting_environment_becomes_job() -> None:
    assert (
        parse_result(import_services(app=app("migrate", environment={"URL": "b"}), migrate=FLYWAY))
        .service("migrate")
        .schedule
    )


def test_second_dependency_becomes_job() -> None:
    services = parse_result(
        import_services(app=app("one", "two"), one={"image": "a", "command": "x"}, two={"image": "a", "command": "y"})
    )
    assert services.service("app").release == ("x",)
    assert services.service("two").schedule


def test_other_stage_of_same_build_becomes_release_target() -> None:
    job = {"build": {"context": ".", "target": "tools"}, "command": "up"}
    assert parse_result(import_services(app=app("job", build="."), job=job)).service("app").release_target == "tools"
    assert parse_result(import_services(app=app("job", build="other"), job=job)).service("job").schedule


def test_build_secrets_keep_their_ids() -> None:
    result = import_services(app={"build": {"secrets": ["npm-token", {"source": "key", "target": "deploy.key"}]}})
    build = parse_result(result).service("app").image_build
    assert (build and build.secrets) == {"npm-token": "npm_token", "deploy.key": "key"}
    assert "secrets.set npm_token" in result.text


def test_dependency_unsuitable_as_release_command_becomes_job() -> None:
    """Cases: only another job depends on it, its mounts conflict, or its image is in no registry."""
    chain = import_services(job=FLYWAY, seed=app("job", command="seed"), app=app("seed"))
    data = import_services(job=FLYWAY, app=app("job", volumes=["own:/sql"]))
    built = import_services(job={"image": "mine", "command": "up"}, app=app("job"), other={"image": "mine", "build": "."})
    assert all(parse_result(result).service("job").schedule for result in (chain, data, built))
