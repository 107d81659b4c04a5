"""Items that use PyTorch."""

import torch
from torch import nn

from harness.items import GLOBAL_SEED, call, item

PRELOAD = ["torch"]


@item(*[call.draw()] * 6, traits=[GLOBAL_SEED])
class Noise:
    def __init__(self, seed):
        torch.manual_seed(seed)

    def draw(self):
        return torch.randn(1), torch.randn(1, dtype=torch.float64)


@item(*[call.act()] * 4, traits=[GLOBAL_SEED])
class Policy:
    def __init__(self, seed):
        torch.manual_seed(seed)
        self.network = nn.Sequential(nn.Linear(2, 4), nn.Dropout(0.5), nn.Linear(4, 3))

    @torch.no_grad()
    def act(self):
        logits = self.network(torch.distributions.Beta(2.0, 3.0).sample([2]))
        return logits, torch.distributions.Categorical(logits=logits).sample([3])


@item(call.accumulate(), call.accumulate(), call.accumulate(), call.step())
class Regression:
    def __init__(self, seed):
        self.generator = torch.Generator().manual_seed(seed)
        self.model = nn.Linear(2, 1)
        self.model.load_state_dict({"weight": torch.ones(1, 2), "bias": torch.zeros(1)})

    def accumulate(self):
        loss = self.model(torch.randn(3, 2, generator=self.generator)).square().mean()
        loss.backward()
        return loss.item()

    def step(self):
        with torch.no_grad():
            for parameter in self.model.parameters():
                parameter -= 0.1 * parameter.grad
        return self.model.state_dict()


@item(call(torch.arange(6.0), 1), call(torch.ones(2, 3).T, 2))
def augment(batch, seed):
    torch.manual_seed(seed)
    return batch[torch.randperm(len(batch))] + torch.randn_like(batch)
