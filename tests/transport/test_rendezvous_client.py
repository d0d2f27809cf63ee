"""A request to a rendezvous server ends in time, whatever the server does."""

import threading

import pytest
import zmq

from decent.transport import rendezvous_server
from decent.transport.rendezvous_server import RendezvousClient, RendezvousRequest


@pytest.mark.timeout(20)
def test_a_late_answer_to_an_earlier_request_is_no_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rendezvous_server, "ANSWER_S", 0.5)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as server:
        port = server.bind_to_random_port("tcp://127.0.0.1")

        def answer_the_first_after_the_second() -> None:
            first = server.recv_multipart()
            server.recv_multipart()
            server.send_multipart(first)

        thread = threading.Thread(target=answer_the_first_after_the_second, daemon=True)
        thread.start()
        client = RendezvousClient("127.0.0.1", port)
        answers = []
        while thread.is_alive():
            answers.append(client.ask(RendezvousRequest("run", (), "here")))
        client.close()
    assert len(answers) >= 2
    assert set(answers) == {None}
