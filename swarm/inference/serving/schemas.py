"""The requests of OpenAI's chat completions and completions, as far as `swarm serve` supports them.

Unknown fields are ignored. A known field that would change the answer and is not supported is refused.
"""

from typing import Annotated, Any, Literal

from pydantic import AliasChoices, BaseModel, ConfigDict, Field, Json, ValidationError, field_validator, model_validator

MAX_MESSAGES, MAX_STOP_STRINGS, MAX_STOP_CHARS = 4096, 64, 1024
UNSUPPORTED_FIELDS: dict[str, list[Any]] = {
    "n": [1],
    "best_of": [1],
    "logprobs": [False],
    "top_logprobs": [0],
    "logit_bias": [{}],
    "echo": [False],
    "suffix": [""],
    "tools": [[]],  # in /v1/completions
    "functions": [[]],
    "response_format": [{"type": "text"}],  # in /v1/completions
    "modalities": [["text"]],
    **{name: [1] for name in ("typical_p", "length_penalty")},
    **{name: [0] for name in ("min_tokens", "ignore_eos", "use_beam_search", "mirostat", "top_a", "dry_multiplier")},
    **{name: [[], ""] for name in ("stop_token_ids", "bad_words", "documents", "chat_template", "grammar")},
    **{name: [] for name in ("json_schema", "structured_outputs", "guided_json", "guided_regex", "guided_choice")},
    **{name: [] for name in ("audio", "reasoning", "web_search_options", "truncate_prompt_tokens")},
}
"""The values of each field, beside null, that ask for nothing special"""


class RequestError(Exception):
    """Answered with this HTTP status, in OpenAI's error format."""

    def __init__(self, message: str, *, status: int = 400, param: str | None = None, code: str | None = None) -> None:
        super().__init__(message)
        self.status = status
        kind = "invalid_request_error" if status < 500 else "server_error"
        self.body = {"error": {"message": message, "type": kind, "param": param, "code": code}}


class StreamOptions(BaseModel):
    include_usage: bool = False


class GenerationRequest(BaseModel):
    model_config = ConfigDict(extra="allow", allow_inf_nan=False)

    max_tokens: int | None = Field(None, ge=1)
    max_completion_tokens: int | None = Field(None, ge=1)
    temperature: float | None = Field(None, ge=0, le=2)
    top_p: float | None = Field(None, ge=0, le=1)
    top_k: int | None = Field(None, ge=-1)
    min_p: float | None = Field(None, ge=0, le=1)
    repetition_penalty: float = Field(
        1.0, ge=0.01, le=100, validation_alias=AliasChoices("repetition_penalty", "repeat_penalty")
    )
    presence_penalty: float = Field(0.0, ge=-2, le=2)
    frequency_penalty: float = Field(0.0, ge=-2, le=2)
    seed: int | None = Field(None, ge=-(2**63), lt=2**63)
    stop: list[Annotated[str, Field(min_length=1, max_length=MAX_STOP_CHARS)]] = Field([], max_length=MAX_STOP_STRINGS)
    stream: bool = False
    stream_options: StreamOptions = StreamOptions()

    @field_validator("*", mode="before")
    @classmethod
    def _null_is_default(cls, value: Any, info: Any) -> Any:
        field = cls.model_fields[info.field_name]
        return field.default if value is None and not field.is_required() else value

    @field_validator("stop", mode="before")
    @classmethod
    def _one_stop(cls, value: Any) -> Any:
        return [value] if isinstance(value, str) else value


class CalledFunction(BaseModel):
    name: str
    arguments: Json[Any] | dict[str, Any] | str = Field(union_mode="left_to_right")


class ToolCall(BaseModel):
    id: str | None = None
    type: Literal["function"] = "function"
    function: CalledFunction


class ChatMessage(BaseModel):
    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: str = ""
    reasoning_content: str | None = None
    tool_calls: list[ToolCall] | None = None
    tool_call_id: str | None = None

    @model_validator(mode="after")
    def _has_content(self) -> ChatMessage:
        self.tool_calls = self.tool_calls or None  # templates test for the key
        if "content" not in self.model_fields_set and not self.tool_calls:
            raise ValueError("a message needs content or tool_calls")
        return self

    @field_validator("content", mode="before")
    @classmethod
    def _joined_parts(cls, value: Any) -> Any:
        if not isinstance(value, list):
            return "" if value is None else value
        if not all(isinstance(part, dict) and isinstance(part.get("text"), str) for part in value):
            raise ValueError("only text parts are supported")
        return "\n".join(part["text"] for part in value)


class FunctionName(BaseModel):
    name: str


class NamedToolChoice(BaseModel):
    type: Literal["function"] = "function"
    function: FunctionName


class AllowedTools(BaseModel):
    mode: Literal["auto", "required"]
    tools: list[NamedToolChoice]


class AllowedToolChoice(BaseModel):
    type: Literal["allowed_tools"]
    allowed_tools: AllowedTools


class ResponseSchema(BaseModel):
    definition: dict[str, Any] = Field(alias="schema")
    strict: bool | None = None


class ResponseFormat(BaseModel):
    type: Literal["text", "json_object", "json_schema"]
    json_schema: ResponseSchema = ResponseSchema(schema={"type": "object"})

    @model_validator(mode="after")
    def _has_schema(self) -> ResponseFormat:
        if self.type == "json_schema" and "json_schema" not in self.model_fields_set:
            raise ValueError("this type needs json_schema")
        return self


class ChatRequest(GenerationRequest):
    messages: list[ChatMessage] = Field(min_length=1, max_length=MAX_MESSAGES)
    tools: list[dict[str, Any]] = []
    tool_choice: Literal["auto", "none", "required"] | NamedToolChoice | AllowedToolChoice = "auto"
    response_format: ResponseFormat = ResponseFormat(type="text")
    parallel_tool_calls: bool = True
    reasoning_effort: Literal["none", "minimal", "low", "medium", "high", "xhigh", "max"] | None = None
    chat_template_kwargs: dict[str, bool | int | str | None] = {}
    continue_final_message: bool = False
    add_generation_prompt: bool = True

    @property
    def offered_tools(self) -> list[dict[str, Any]] | None:
        return self.tools if self.tools and self.tool_choice != "none" else None

    @property
    def callable_functions(self) -> list[dict[str, Any]]:
        functions = [tool["function"] for tool in self.offered_tools or ()]
        if isinstance(self.tool_choice, NamedToolChoice):
            return [one for one in functions if one["name"] == self.tool_choice.function.name]
        return functions

    @property
    def forces_call(self) -> bool:
        return self.tool_choice not in ("auto", "none")

    @property
    def is_structured(self) -> bool:
        """Whether the answer must follow a grammar."""
        return self.forces_call or self.response_format.type != "text"

    @model_validator(mode="after")
    def _is_supported(self) -> ChatRequest:
        if not all(isinstance(tool.get("function"), dict) and tool["function"].get("name") for tool in self.tools):
            raise ValueError("each of the tools must be a function with a name")
        if not (self.add_generation_prompt or self.continue_final_message):
            raise ValueError("add_generation_prompt can be false only with continue_final_message")
        return self

    @model_validator(mode="after")
    def _offers_allowed_tools(self) -> ChatRequest:
        """The model is shown only those, and `tool_choice` becomes their mode."""
        if isinstance(self.tool_choice, AllowedToolChoice):
            allowed = self.tool_choice.allowed_tools
            names = [one.function.name for one in allowed.tools]
            self.tools = [tool for tool in self.tools if tool["function"]["name"] in names]
            if len(self.tools) < len(set(names)):
                raise ValueError("tool_choice allows a function that is not among the tools")
            self.tool_choice = allowed.mode
        return self

    @model_validator(mode="after")
    def _can_be_structured(self) -> ChatRequest:
        if not self.is_structured:
            return self
        if self.forces_call and not self.callable_functions:
            raise ValueError("tool_choice asks for a function that is not among the tools")
        if not all(isinstance(one.get("parameters") or {}, dict) for one in self.callable_functions):
            raise ValueError("the parameters of a function must be a JSON schema")
        if self.continue_final_message:
            raise ValueError("continue_final_message cannot be combined with response_format or a forced tool_choice")
        if self.reasoning_effort not in (None, "none"):
            raise ValueError("structured output is written without thinking: leave out reasoning_effort")
        return self


class CompletionRequest(GenerationRequest):
    prompt: str

    @field_validator("prompt", mode="before")
    @classmethod
    def _one_prompt(cls, value: Any) -> Any:
        if isinstance(value, list) and (len(value) != 1 or not isinstance(value[0], str)):
            raise ValueError("send one text in each request")
        return value[0] if isinstance(value, list) else value


def parse_request[Request: GenerationRequest](kind: type[Request], body: bytes) -> Request:
    """Parse the body of a request. Raises RequestError, which names the first wrong field."""
    try:
        request = kind.model_validate_json(body)
    except ValidationError as error:
        first = error.errors()[0]
        param = ".".join(map(str, first["loc"]))
        message = first["msg"].removeprefix("Value error, ")
        raise RequestError(f"{param or 'the request body'}: {message}", param=param or None) from None
    for name, value in (request.model_extra or {}).items():
        if name in UNSUPPORTED_FIELDS and value is not None and value not in UNSUPPORTED_FIELDS[name]:
            raise RequestError(f"{name} is not supported: leave it out", param=name, code="unsupported_parameter")
    return request
