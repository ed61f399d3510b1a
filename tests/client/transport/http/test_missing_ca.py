"""The rule that ends the retries of a client without its servers' CA."""

from durable_streams_client.transport.http.missing_ca import GRACE_PERIOD_S, MissingCaDetector

UNKNOWN_CA = "[SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed: unable to get local issuer certificate"


def test_retries_while_another_server_may_be_trusted() -> None:
    detector = MissingCaDetector(["a", "b"])
    assert not detector.detect("a", UNKNOWN_CA, 0)
    assert not detector.detect("b", "All connection attempts failed", 10)
    assert not detector.detect("a", UNKNOWN_CA, 20)
    assert detector.detect("b", UNKNOWN_CA, 30)


def test_retries_a_load_balancer_during_the_grace_period() -> None:
    detector = MissingCaDetector(["a"])
    assert not detector.detect("a", UNKNOWN_CA, 5)
    assert not detector.detect("a", UNKNOWN_CA, 5 + GRACE_PERIOD_S / 2)
    assert detector.detect("a", UNKNOWN_CA, 5 + GRACE_PERIOD_S)
