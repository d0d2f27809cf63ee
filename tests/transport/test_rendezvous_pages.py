"""The rendezvous server of a large run does not fill its uplink with repeated answers."""

from contextlib import closing

from decent.transport.rendezvous_server import (
    PAGE_BYTES,
    RendezvousClient,
    RendezvousRequest,
    RendezvousServer,
)


def test_a_machine_that_has_missed_a_long_answer_gets_it_in_pages() -> None:
    texts = [f"{me:5000}" for me in range(16)]
    with (
        closing(RendezvousServer("127.0.0.1", 0)) as server,
        closing(RendezvousClient("127.0.0.1", server.port)) as client,
    ):
        for me, text in enumerate(texts):
            client.ask(RendezvousRequest("run", (me,), f"machine {me}", text=text))
        assert client.ask(RendezvousRequest("run", (16,), "slow")).texts == texts
        received = []
        since = 0
        while (page := client.ask(RendezvousRequest("run", (16,), "slow", since=since))).texts:
            assert sum(map(len, page.texts)) <= PAGE_BYTES
            received += page.texts
            since = page.count
    assert received == texts
